# Completes spikectl in fish: spikectl completion fish | source
function __spikectl_complete
	set -l words (commandline -opc)
	set -l word (commandline -ct)
	string match -q -- '-*' "$word"; and set -a words $word
	set -l names (SPIKE_COMPLETE="$word" $words --generate-bash-completion 2>/dev/null)
	if set -q names[1]
		printf '%s\n' $names
	else
		__fish_complete_path "$word"
	end
end
complete -c spikectl -f -a '(__spikectl_complete)'
