# read.sh FILE... prints one line of JSON for each file: the bytes of the variables KEY and Z, in hexadecimal.
for file; do
	(
		# shellcheck disable=SC1090 # the file is the input
		. "$file"
		printf '{"hex":"%s"}\n' "$(printf '%s|%s' "$KEY" "$Z" | od -An -v -tx1 | tr -d ' \n')"
	) || echo null
done
