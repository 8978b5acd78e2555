package secretfile

import (
	"bufio"
	"fmt"
	"regexp"
	"strings"
	"unicode"

	"github.com/spike-ha/spike-ha/secret"
)

// Files of variables have two dialects. The dotenv libraries and the shell remove quotes. Docker and
// kubectl take the rest of the line as it is.

// dotenvCommentPattern ends where JavaScript ends a line.
const dotenvCommentPattern = `#[^\n\x{2028}\x{2029}]*`

var (
	dotenvBlankRegexp    = regexp.MustCompile(`^[ \t]*(?:` + dotenvCommentPattern + `)?\n`)
	dotenvVariableRegexp = regexp.MustCompile(`^[ \t]*(?:export[ \t]+)?([\w.-]+)[ \t]*=[ \t]*`)
	// dotenvQuotedRegexp allows the escapes \n and \r, which are all that npm's dotenv knows.
	dotenvQuotedRegexp = regexp.MustCompile(
		`^(?:'([^']*)'|"((?:[^"$\\]|\\[nr])*)")[ \t]*(?:` + dotenvCommentPattern + `)?\n`)
	dotenvBareRegexp = regexp.MustCompile(
		`^(?:([^\s'"$#\x60][^\n$#\x{2028}\x{2029}]*?)(?:[ \t]+` + dotenvCommentPattern + `|[ \t]*))?\n`)
	dotenvEscapes = strings.NewReplacer(`\n`, "\n", `\r`, "\r")
	// dotenvUnquotableRegexp matches what some libraries change even between single quotes.
	dotenvUnquotableRegexp = regexp.MustCompile(`['\r\x00]|\\\\|\\$|\$\{[^}]*\}`)
)

// parseDotenv reads the part of the format that python-dotenv and npm's dotenv read alike. It also
// refuses a dollar sign outside single quotes, because Compose and the shell expand it. As in these
// readers, the last value of a name counts.
func parseDotenv(content []byte) (secret.Values, error) {
	whole, err := decodeUTF8(content)
	if err != nil {
		return nil, err
	}
	whole = lineEndNormalizer.Replace(whole) + "\n"
	values := secret.Values{}
	for rest := whole; rest != ""; {
		if blank := dotenvBlankRegexp.FindString(rest); blank != "" {
			rest = rest[len(blank):]
			continue
		}
		name := dotenvVariableRegexp.FindStringSubmatch(rest)
		if name == nil || name[1] == "export" && !strings.Contains(name[0], "export=") {
			return nil, errNotAssignment(1 + strings.Count(whole[:len(whole)-len(rest)], "\n"))
		}
		text, after, ok := cutDotenvValue(rest[len(name[0]):])
		if !ok {
			return nil, fmt.Errorf("%s has a value that .env parsers interpret differently: "+
				"put it in 'single quotes', without escapes and ${…}; "+
				"--from-format docker-env takes each value literally", name[1])
		}
		values[name[1]], rest = secret.Text(text), after
	}
	return values, nil
}

// cutDotenvValue reads the value at the start of rest. ok is false if libraries disagree about the value.
func cutDotenvValue(rest string) (text, after string, ok bool) {
	if m := dotenvQuotedRegexp.FindStringSubmatch(rest); m != nil {
		return m[1] + dotenvEscapes.Replace(m[2]), rest[len(m[0]):], !dotenvUnquotableRegexp.MatchString(m[1])
	}
	if m := dotenvBareRegexp.FindStringSubmatch(rest); m != nil {
		// Each language trims other spaces and control characters.
		trimmed := strings.TrimFunc(m[1], func(r rune) bool {
			return unicode.IsSpace(r) || unicode.IsControl(r) || r == '\ufeff'
		})
		return m[1], rest[len(m[0]):], trimmed == m[1]
	}
	return "", "", false
}

func errNotAssignment(line int) error {
	return fmt.Errorf("line %d is not in the form NAME=VALUE", line)
}

var dockerVariableRegexp = regexp.MustCompile(`^[A-Za-z_][\w.-]*$`)

// parseDockerEnv reads a file as "docker run --env-file" and "kubectl create secret --from-env-file" do.
func parseDockerEnv(content []byte) (secret.Values, error) {
	whole, err := decodeUTF8(content)
	if err != nil {
		return nil, err
	}
	values := secret.Values{}
	for i, line := range strings.Split(whole, "\n") {
		line = strings.TrimLeftFunc(strings.TrimSuffix(line, "\r"), unicode.IsSpace)
		if line == "" || line[0] == '#' {
			continue
		}
		name, text, ok := strings.Cut(line, "=")
		if !ok || !dockerVariableRegexp.MatchString(name) {
			return nil, errNotAssignment(i + 1)
		}
		values[name] = secret.Text(text)
	}
	return values, nil
}

var (
	shellVariableRegexp = regexp.MustCompile(`^[A-Za-z_]\w*$`)
	// bareValueRegexp matches values that need no quotes. The shell expands a tilde only at the start
	// and after a colon.
	bareValueRegexp = regexp.MustCompile(`^(?:[\pL\pN_./@%+,!^*?\[\]{}-]~*|[:=])*$`)
)

// EncodeEnv returns the values as a file that both dialects read alike. It refuses a value that needs
// quotes.
func EncodeEnv(values secret.Values) ([]byte, error) {
	return encodeLines(values, "an .env file", func(key, text string) (string, error) {
		if !bareValueRegexp.MatchString(text) {
			return "", fmt.Errorf("the value of %q needs quotes for some readers of .env files, and others keep "+
				"the quotes: use --as dotenv for libraries, Compose and the shell, "+
				"or --as docker-env for docker run and kubectl", key)
		}
		if !shellVariableRegexp.MatchString(key) {
			return "", errInvalidVariableName(key)
		}
		return encodeDockerVariable(key, text)
	})
}

// EncodeDotenv returns the values as a file for the dotenv libraries and the shell.
func EncodeDotenv(values secret.Values) ([]byte, error) {
	return encodeLines(values, "an .env file", func(key, text string) (string, error) {
		switch {
		case !shellVariableRegexp.MatchString(key):
			return "", errInvalidVariableName(key)
		case bareValueRegexp.MatchString(text):
			return key + "=" + text, nil
		case !dotenvUnquotableRegexp.MatchString(text):
			return key + "='" + text + "'", nil
		case !strings.ContainsAny(text, "\"$`\\\r\x00"):
			return key + `="` + text + `"`, nil
		}
		return "", fmt.Errorf("the value of %q cannot be written unambiguously in an .env file", key)
	})
}

// EncodeDockerEnv returns the values as a file for Docker and kubectl. The file has no quotes, so a shell
// must not read it.
func EncodeDockerEnv(values secret.Values) ([]byte, error) {
	return encodeLines(values, "an .env file", encodeDockerVariable)
}

func encodeDockerVariable(key, text string) (string, error) {
	line := key + "=" + text
	switch {
	case !dockerVariableRegexp.MatchString(key):
		return "", errInvalidVariableName(key)
	case strings.ContainsAny(text, "\r\n\x00"), len(line) >= bufio.MaxScanTokenSize:
		return "", fmt.Errorf("the value of %q is not one line of less than 64 KiB, as Docker and kubectl need it", key)
	}
	return line, nil
}

func errInvalidVariableName(key string) error {
	return fmt.Errorf("%q is not a valid environment variable name", key)
}
