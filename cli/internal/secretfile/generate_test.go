package secretfile_test

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"unicode/utf16"
)

// fragments are the texts that have a meaning in some format or for some parser.
var fragments = []string{
	"", "a", "s3cret", "two words", " ", "\t", "\f", "\v", "\n", "\r", "\r\n", "\x00", "\x1c", "\x1b", "\x7f",
	"\u0085", "\u00a0", "\u2028", "\u2029", "\u3000", "\ufeff", "\ufffd", "\uffff", "é", "日本", "🔑",
	"'", "''", `"`, "`", `\`, `\\`, `\n`, `\r`, `\t`, `\"`, `\'`, `\u00e9`, `\ud83d\udd11`, `\ud83d`, `\u12`, `\x41`,
	"#", " #", "!", "$", "$HOME", "${HOME}", "${x:-y}", "$(id)", "=", "==", ":", ": ",
	";", "&", "|", "<", ">", "(", ")",
	"*", "?", "~", "^", "%", "@", ",", ".", "/", "+", "-", "- ",
	"_", "[", "]", "{", "}", "[]", "{}", "<<", "---", "...",
	"y", "N", "yes", "No", "ON", "oFF", "true", "False", "TRUE", "null", "NULL", "0", "1", "-0", "42", "012", "089",
	"0o17", "0x1F", "0X1f", "0b1", "1_000", "1e3", "e3", "1.0e+3", "2.50", "1.", ".5", "0.0001", ".inf", ".NaN",
	"12:30", "8080:80", "2001-01-01", "2001-12-14 21:59:43", "123456789012345678901234567890", "export ",
}

// generator makes the same inputs in each run.
type generator struct{ *rand.Rand }

func newGenerator() generator { return generator{rand.New(rand.NewPCG(1, 2))} }

func (g generator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

// text joins one to three fragments.
func (g generator) text() (text string) {
	for range 1 + g.IntN(3) {
		text += g.pick(fragments...)
	}
	return text
}

// texts returns each fragment, and n joined texts.
func (g generator) texts(n int) []string {
	texts := append([]string{strings.Repeat("long line ", 300)}, fragments...)
	for range n {
		texts = append(texts, g.text())
	}
	return texts
}

// key is usually a simple name.
func (g generator) key() string {
	if g.IntN(5) == 0 {
		return g.text()
	}
	return g.pick("a", "KEY", "db.password", "x-y", "k") + fmt.Sprint(g.IntN(30))
}

// quoted returns a text with or without quotes. It escapes nothing.
func (g generator) quoted() string {
	quote := g.pick("", "", "'", `"`)
	return quote + g.text() + quote
}

// file joins one to three entries, with the line ends of one system.
func (g generator) file(entry func() string) (text string) {
	for range 1 + g.IntN(3) {
		text += g.pick("", "", "", "", "\n", " \n", "# comment é\n", "#"+g.text()+"\n") + entry() + "\n"
	}
	return strings.ReplaceAll(strings.TrimSuffix(text, g.pick("", "\n")), "\n", g.pick("\n", "\n", "\r\n", "\r"))
}

// encode returns a text in UTF-8, UTF-16 or Latin-1, with or without a byte order mark.
func (g generator) encode(text string) (content []byte) {
	switch encoding := g.IntN(12); encoding {
	case 0:
		return []byte("\ufeff" + text)
	case 1, 2, 3:
		order := []binary.AppendByteOrder{binary.LittleEndian, binary.BigEndian}[encoding%2]
		for _, unit := range utf16.Encode([]rune(g.pick("\ufeff", "\ufeff", "") + text)) {
			content = order.AppendUint16(content, unit)
		}
		return content
	case 4, 5:
		for _, r := range text {
			content = append(content, byte(min(r, 0xff)))
		}
		return content
	}
	return []byte(text)
}

func (g generator) property() string {
	return g.pick("", "", " ", "\f", "!") + g.key() + g.pick("=", "=", ":", " ", " = ", "\t:", "") + g.text() +
		g.pick("", "", "", "\\\n  "+g.text(), "\\\n", "\\")
}

func (g generator) variable() string {
	return g.pick("", "", "", " ", "export ") + g.key() + g.pick("=", "=", "=", "=", " = ", "= ") + g.quoted() +
		g.pick("", "", "", " ", " # comment", "#c")
}

// scalar returns a YAML scalar for a key with this indentation.
func (g generator) scalar(indent string) string {
	switch g.IntN(10) {
	case 0:
		return g.pick("|", "|-", "|+", ">", ">-") + "\n  " + indent + g.text() + "\n  " + indent + g.text()
	case 1:
		return g.pick("!!str ", "!!int ", "!vault ", "&x ", "") + g.text() + g.pick("", "\n  "+indent+"more")
	case 2, 3, 4:
		return g.pick(fragments...)
	}
	return g.quoted()
}

func (g generator) yamlMember() string {
	switch key := g.key(); g.IntN(10) {
	case 0:
		return key + ":\n  " + g.key() + ": " + g.scalar("  ")
	case 1:
		return key + ":\n  - " + g.scalar("  ") + "\n  - " + g.key() + ": " + g.quoted()
	case 2:
		return key + ": " + g.pick("["+g.quoted()+", b]", "{"+g.key()+": "+g.quoted()+"}")
	case 3:
		return "base: &b {p: " + g.quoted() + ", q: 1}\nmore: &m {q: 2, r: [x]}\n" + key + ":" +
			g.pick(" *b", "\n  <<: *b\n  p: own", "\n  r: own\n  <<: [*m, *b]", "\n  - *m")
	default:
		return key + ": " + g.scalar("") + g.pick("", "", "", "", " # comment", "\n---", "\n...")
	}
}

func (g generator) jsonMember() string {
	return `"` + g.key() + `": ` +
		g.pick(`"`+g.text()+`"`, `"`+g.text()+`"`, g.pick(fragments...), `{"in": ["`+g.text()+`", null]}`)
}
