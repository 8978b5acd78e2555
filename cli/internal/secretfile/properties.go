package secretfile

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/secret"
)

const propertyWhitespace = " \t\f"

// propertyRegexp splits a logical line into its key and its value.
var propertyRegexp = regexp.MustCompile(`^((?:\\.|[^\\=: \t\f])*)[ \t\f]*[=:]?[ \t\f]*(.*)$`)

// parseProperties reads a file as java.util.Properties.load(InputStream) does. The libraries for Go
// differ from Java in surrogate pairs and in continued lines.
func parseProperties(content []byte) (secret.Values, error) {
	if bytes.HasPrefix(content, []byte(byteOrderMark)) || bytes.IndexByte(content, 0) >= 0 {
		return nil, errors.New("the file is in UTF-16 or has a byte order mark, which Java misreads: " +
			"save it as ASCII or Latin-1")
	}
	values := secret.Values{}
	lines := strings.Split(lineEndNormalizer.Replace(string(content)), "\n")
	for i := 0; i < len(lines); i++ {
		part, number := strings.TrimLeft(lines[i], propertyWhitespace), i+1
		if part == "" || part[0] == '#' || part[0] == '!' {
			continue
		}
		if part == `\` {
			return nil, fmt.Errorf("line %d is only a backslash, which versions of Java read differently", number)
		}
		var line strings.Builder
		for (len(part)-len(strings.TrimRight(part, `\`)))%2 == 1 { // the next line continues this one
			line.WriteString(part[:len(part)-1])
			part = ""
			if i++; i < len(lines) {
				part = strings.TrimLeft(lines[i], propertyWhitespace)
			}
		}
		key, text, err := parseProperty(line.String() + part)
		if err != nil {
			return nil, fmt.Errorf("line %d %w", number, err)
		}
		values[key] = secret.Text(text)
	}
	return values, nil
}

// parseProperty reads one logical line.
func parseProperty(line string) (key, text string, err error) {
	if utf8.ValidString(line) && utf8.RuneCountInString(line) < len(line) {
		return "", "", errors.New(`has characters in UTF-8, which Java reads as Latin-1 or as UTF-8: ` +
			`write them as \u escapes, such as \u00e9`)
	}
	m := propertyRegexp.FindStringSubmatch(line)
	key, keyOK := unescapeProperty(m[1])
	text, textOK := unescapeProperty(m[2])
	if !keyOK || !textOK {
		return "", "", errors.New(`has an invalid \u escape`)
	}
	return key, text, nil
}

// unescapeProperty decodes Latin-1 with escapes. Each backslash must be followed by a character.
func unescapeProperty(escaped string) (string, bool) {
	var units []uint16
	for i := 0; i < len(escaped); i++ {
		unit := uint64(escaped[i])
		if unit == '\\' {
			i++
			unit = uint64(escaped[i])
			if at := strings.IndexByte("tnrf", escaped[i]); at >= 0 {
				unit = uint64("\t\n\r\f"[at])
			} else if unit == 'u' {
				var err error
				unit, err = strconv.ParseUint(escaped[i+1:min(i+5, len(escaped))], 16, 16)
				if i += 4; err != nil || i >= len(escaped) {
					return "", false
				}
			}
		}
		units = append(units, uint16(unit))
	}
	return decodeUTF16(units)
}

// EncodeProperties returns the values as a properties file of Java. The file is ASCII, so it means the
// same in Latin-1 and in UTF-8.
func EncodeProperties(values secret.Values) ([]byte, error) {
	return encodeLines(values, "a properties file", func(key, text string) (string, error) {
		return escapeProperty(key, " =:#!") + "=" + escapeProperty(text, ""), nil
	})
}

// escapeProperty escapes the characters in special, a leading space, and all that is not printable ASCII.
func escapeProperty(text, special string) string {
	var b []byte
	for i, unit := range utf16.Encode([]rune(text)) {
		switch r := rune(unit); {
		case r == '\n':
			b = append(b, `\n`...)
		case r < ' ' || r > '~':
			b = fmt.Appendf(b, `\u%04x`, unit)
		case r == '\\', r == ' ' && i == 0, strings.ContainsRune(special, r):
			b = append(b, '\\', byte(r))
		default:
			b = append(b, byte(r))
		}
	}
	return string(b)
}
