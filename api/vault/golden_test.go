package vault_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// recordedCase is a request, and the response of a real server. Later cases build on earlier ones.
type recordedCase struct {
	Name, Group, Method, Path, Token, Cert, Raw string
	Body                                        json.RawMessage
	Headers                                     map[string]string
	Keep                                        map[string]string // fields of the response, for later {{NAME}}
	Answer                                      struct {
		Status  int
		Headers map[string]string
		Body    any
	}
}

// difference says where and why the responses to some cases differ from the recording.
type difference struct {
	reason string
	status int      // ours, if it is another one; the bodies are not compared then
	fields []string // dotted names; each must differ in each case
	cases  []string // none means that the fields differ in some cases, and are ignored in all
}

func TestRecordingOfOpenBao(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"leader", "follower", "follower with a JWT"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			p := newPlayer(t, kind != "leader")
			differences := slices.Concat(differencesFromOpenBao, differencesWithCertificate)
			if strings.HasSuffix(kind, "JWT") {
				p.jwtToken = p.cluster.loginWithJWT(p.peer)
				differences = slices.Concat(differencesFromOpenBao, differencesWithJWT)
			}
			p.play("testdata/golden.json", differences)
		})
	}
}

func TestRecordingOfVault(t *testing.T) {
	t.Parallel()
	newPlayer(t, true).play("testdata/more.json", differencesFromVault)
}

type player struct {
	t        *testing.T
	cluster  *cluster
	peer     int
	jwtToken string // if set, it replaces the token of the application's certificate
	callers  map[string]caller
	kept     map[string]string
	// hasDifferedByField has the fields that are listed without cases.
	hasDifferedByField map[string]bool
}

func newPlayer(t *testing.T, isFollower bool) *player {
	c := newCluster(t, 3, nil)
	p := &player{t: t, cluster: c, peer: c.WaitLeader(), callers: map[string]caller{}, kept: map[string]string{}}
	if isFollower {
		p.peer = (p.peer + 1) % 3
	}
	for name, path := range map[string]string{
		"": "", "root": superuserPath, "app": appPath, "svid": appPath, "other": "/workload/other",
	} {
		p.callers[name] = c.connect(p.peer, path)
	}
	return p
}

// send gives a token the certificate that it needs here, unless the case is about that certificate.
func (p *player) send(c recordedCase) response {
	if p.jwtToken != "" {
		p.kept["app"] = p.jwtToken
	}
	cert, token := c.Cert, cmp.Or(p.kept[c.Token], c.Token)
	usesAppToken := c.Token == "app" || c.Token == "child" || c.Headers["Authorization"] != ""
	switch {
	case c.Token == "root":
		cert, token = "root", "svid"
	case usesAppToken && p.jwtToken == "" && !strings.Contains(c.Name, "without the certificate"):
		cert = cmp.Or(cert, "app")
	}
	expand := func(text string) string {
		for name, value := range p.kept {
			text = strings.ReplaceAll(text, "{{"+name+"}}", value)
		}
		return text
	}
	var headers []string
	for name, value := range c.Headers {
		headers = append(headers, name, expand(value))
	}
	r := p.callers[cert].withToken(token).send(c.Method, c.Path, expand(c.Raw+string(c.Body)), headers...)
	if !strings.Contains(r.header.Get("Cache-Control"), "no-store") {
		p.t.Errorf("%q: the response may be cached", c.Name)
	}
	for name, field := range c.Keep {
		p.kept[name] = r.text(field)
	}
	return r
}

func (p *player) play(file string, differences []difference) {
	var recording struct{ Cases []recordedCase }
	text, err := os.ReadFile(file)
	if err := cmp.Or(err, json.Unmarshal(text, &recording)); err != nil {
		p.t.Fatal(err)
	}
	listed := map[string]difference{}
	p.hasDifferedByField = map[string]bool{}
	for _, d := range differences {
		for _, field := range d.fields {
			if d.cases == nil {
				p.hasDifferedByField[field] = false
			}
		}
		for _, name := range d.cases {
			other := listed[name]
			listed[name] = difference{status: cmp.Or(d.status, other.status), fields: append(other.fields, d.fields...)}
		}
	}
	for _, c := range recording.Cases {
		if c.Group != "setup" { // newCluster has done the same
			p.check(c, p.send(c), listed[c.Name])
			delete(listed, c.Name)
		}
	}
	for name := range listed {
		p.t.Errorf("%q is listed as different, but is not a case", name)
	}
	for field, hasDiffered := range p.hasDifferedByField {
		if !hasDiffered {
			p.t.Errorf("%s is listed as different, but never is", field)
		}
	}
}

func (p *player) check(c recordedCase, got response, listed difference) {
	if listed.status == c.Answer.Status {
		p.t.Errorf("%q is listed with the status of the recording", c.Name)
	}
	if want := cmp.Or(listed.status, c.Answer.Status); got.status != want {
		p.t.Errorf("%q: status %d, want %d: %s; recorded: %s", c.Name, got.status, want, got.raw, toJSON(c.Answer.Body))
		return
	}
	found := map[string]string{}
	if listed.status == 0 {
		compare("", c.Answer.Body, got.body, found)
		for name, want := range c.Answer.Headers {
			compare(name, want, got.header.Get(name), found)
		}
	}
	remove := func(field string) (wasFound bool) {
		count := len(found)
		maps.DeleteFunc(found, func(name, _ string) bool { return strings.HasPrefix(name+".", field+".") })
		return len(found) < count
	}
	for field, hasDiffered := range p.hasDifferedByField {
		p.hasDifferedByField[field] = remove(field) || hasDiffered
	}
	for _, field := range listed.fields {
		if !remove(field) {
			p.t.Errorf("%q: %s is listed as different, but is not", c.Name, field)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(found)) {
		p.t.Errorf("%q: %s: %s", c.Name, name, found[name])
	}
}

// patternByPlaceholder has the JSON that may stand for each placeholder of a recording.
var patternByPlaceholder = map[string]string{
	"<uuid>":            `"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"`,
	"<time>":            `"20\d\d-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z"`,
	"<unix>":            `\d{10}`,
	"<seconds>":         `\d+`,
	"<version>":         `"v?\d+\.\d+\.\d+"`,
	"<name>":            `".+"`,
	"<accessor>":        `".+"`,
	"<token>":           `".+"`,
	"<base64>":          `"[A-Za-z0-9+/]+=*"`,
	"vault:v1:<base64>": `"vault:v1:[A-Za-z0-9+/]+=*"`,
	"vault:v2:<base64>": `"vault:v2:[A-Za-z0-9+/]+=*"`,
}

// Clients look for these phrases in messages. The rest of a message is for people, and may differ.
var phrasesOfMessages = regexp.MustCompile(`permission denied|check-and-set.*|namespace not found|lease is not ` +
	`renewable|no client certificate found|no data provided|unsupported operation|no handler for route|` +
	`encryption key not found|illegal base64 data|Endpoint ignored.*|Invalid path for a versioned K/V secrets engine`)

// missing stands for a field that an object does not have.
const missing = "(missing)"

// compare adds the fields in which got differs from the recording to found.
func compare(name string, recorded, got any, found map[string]string) {
	recordedFields, gotFields := fieldsOf(recorded), fieldsOf(got)
	if recordedFields != nil && gotFields != nil && toJSON(recorded)[0] == toJSON(got)[0] {
		for _, fields := range []map[string]any{recordedFields, gotFields} {
			for field := range fields {
				compare(strings.TrimPrefix(name+"."+field, "."), fieldOf(recordedFields, field),
					fieldOf(gotFields, field), found)
			}
		}
		return
	}
	text, isText := recorded.(string)
	gotText, isGotText := got.(string)
	isMessage := strings.HasPrefix(name, "errors.") || strings.HasPrefix(name, "warnings.") ||
		strings.HasSuffix(name, ".error")
	isSame := toJSON(recorded) == toJSON(got)
	if pattern := patternByPlaceholder[text]; pattern != "" {
		isSame = got != missing && regexp.MustCompile("^"+pattern+"$").MatchString(toJSON(got))
	} else if name == "auth.lease_duration" { // a renewal reports the time that is left
		left, _ := strconv.Atoi(toJSON(got))
		whole, _ := strconv.Atoi(toJSON(recorded))
		isSame = whole/2 < left && left <= whole
	} else if isMessage && isText && isGotText && text != missing && gotText != missing {
		isSame = strings.Contains(gotText, phrasesOfMessages.FindString(text))
	}
	if !isSame {
		found[name] = fmt.Sprintf("%s, recorded %s", toJSON(got), toJSON(recorded))
	}
}

// fieldsOf returns the fields of an object, the elements of a list by their index, or nil.
func fieldsOf(value any) map[string]any {
	list, isList := value.([]any)
	if !isList {
		fields, _ := value.(map[string]any)
		return fields
	}
	fields := map[string]any{}
	for i, element := range list {
		fields[strconv.Itoa(i)] = element
	}
	return fields
}

func fieldOf(fields map[string]any, name string) any {
	if value, ok := fields[name]; ok {
		return value
	}
	return missing
}
