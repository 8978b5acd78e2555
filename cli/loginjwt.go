package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/idtoken"
)

const (
	// idTokenEnv holds a JWT. GitLab CI sets it if id_tokens names it.
	idTokenEnv = "SPIKE_ID_TOKEN"
	// personLoginTimeout is how long a person has for the pages of the identity provider.
	personLoginTimeout = 10 * time.Minute
)

// jwtSource is where a login gets its JWT. Its text is for messages.
type jwtSource string

const (
	jwtFromFile     jwtSource = "--jwt"
	jwtFromAgent    jwtSource = "--jwt-svid"
	jwtFromDevice   jwtSource = "--device"
	jwtFromVariable jwtSource = idTokenEnv
	jwtFromGitHub   jwtSource = "GitHub Actions"
	jwtFromBrowser  jwtSource = "a browser"
)

var flagsByJWTSource = map[jwtSource][]string{
	jwtFromFile:    {"jwt"},
	jwtFromAgent:   {"jwt-svid", "audience"},
	jwtFromDevice:  {"device", "issuer", "client-id"},
	jwtFromGitHub:  {"audience"},
	jwtFromBrowser: {"no-browser", "issuer", "client-id"},
}

func loginFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{Name: "rule", Usage: "use the login rule `NAME`, if several accept you"},
		&cli.BoolFlag{Name: "device", Usage: "log in with a browser on another machine, as over SSH"},
		&cli.BoolFlag{Name: "no-browser", Usage: "only print the address of the login page"},
		&cli.StringFlag{Name: "issuer", Usage: "log in at the identity provider `URL`, if there are several"},
		&cli.StringFlag{Name: "client-id", Usage: "use the client `ID`, if the identity provider has several"},
		&cli.StringFlag{Name: "jwt", Usage: "read the JWT from `FILE`, or from standard input (-)"},
		&cli.BoolFlag{Name: "jwt-svid", Usage: "get a JWT-SVID from the SPIFFE agent; needs --audience"},
		&cli.StringFlag{Name: "audience", Usage: "ask GitHub Actions or the SPIFFE agent for a JWT for `AUDIENCE`"},
	}
}

func selectJWTSource(c *cli.Context) jwtSource {
	switch {
	case c.IsSet("jwt"):
		return jwtFromFile
	case c.Bool("jwt-svid"):
		return jwtFromAgent
	case c.Bool("device"):
		return jwtFromDevice
	case os.Getenv(idTokenEnv) != "":
		return jwtFromVariable
	case idtoken.IsGitHubJob():
		return jwtFromGitHub
	}
	return jwtFromBrowser
}

// checkLoginFlags refuses the flags that the source of the JWT would ignore.
func checkLoginFlags(c *cli.Context) error {
	source := selectJWTSource(c)
	for _, flag := range c.LocalFlagNames() {
		if flag != "rule" && !slices.Contains(flagsByJWTSource[source], flag) {
			return usageErrorf("--%s does not apply to a login with %s", flag, source)
		}
	}
	switch {
	case slices.Contains(flagsByJWTSource[source], "audience") && !c.IsSet("audience"):
		return usageErrorf("a login with %s needs --audience, with the audience of the login rule", source)
	case source == jwtFromBrowser && os.Getenv("GITLAB_CI") == "true":
		return usageErrorf("a job of GitLab CI needs the variable %s: name it below id_tokens", idTokenEnv)
	}
	return nil
}

// obtainJWT returns the request of a login. It may wait for a person.
func obtainJWT(c *cli.Context, settings connectionSettings) (request types.LoginRequest, err error) {
	switch selectJWTSource(c) {
	case jwtFromFile:
		var content []byte
		content, err = readSecretInput(c, "jwt")
		request.JWT = string(content)
	case jwtFromVariable:
		request.JWT = os.Getenv(idTokenEnv)
	case jwtFromGitHub:
		request.JWT, err = idtoken.FromGitHub(c.Context, c.String("audience"))
	case jwtFromAgent:
		request.JWT, err = fetchJWTSVID(c, settings)
	case jwtFromBrowser, jwtFromDevice:
		request, err = askPersonToLogIn(c, settings)
	}
	request.JWT, request.Rule = strings.TrimSpace(request.JWT), c.String("rule")
	if err == nil {
		_, err = decodeClaims(request.JWT) // so that no other secret is sent by mistake
	}
	return request, err
}

func fetchJWTSVID(c *cli.Context, settings connectionSettings) (string, error) {
	settings.CertFile, settings.KeyFile, settings.CAFile = "", "", ""
	source, err := settings.openIdentity(c, false)
	if err != nil {
		return "", err
	}
	defer source.Close()
	ctx, cancel := context.WithTimeout(c.Context, c.Duration("timeout"))
	defer cancel()
	return source.FetchJWTSVID(ctx, c.String("audience"))
}

func askPersonToLogIn(c *cli.Context, settings connectionSettings) (types.LoginRequest, error) {
	provider, err := selectLoginProvider(c, settings)
	if err != nil {
		return types.LoginRequest{}, err
	}
	ctx, cancel := context.WithTimeout(c.Context, personLoginTimeout)
	defer cancel()
	if !c.Bool("device") {
		return idtoken.FromBrowser(ctx, provider, func(url string) {
			fmt.Fprintf(c.App.ErrWriter, "Log in with a browser on this machine (over SSH, use --device):\n  %s\n", url)
			if !c.Bool("no-browser") {
				startBrowser(url)
			}
		})
	}
	if !provider.AllowDeviceFlow {
		return types.LoginRequest{}, fmt.Errorf("no login rule for %s allows the device flow; "+
			"omit --device, or ask an administrator for a rule with --allow-device-flow", provider.Issuer)
	}
	return idtoken.FromDevice(ctx, provider, func(url, code string) {
		fmt.Fprintf(c.App.ErrWriter, "Enter the code %s with a browser on any machine:\n  %s\n", code, url)
	})
}

// selectLoginProvider asks the cluster where people log in.
func selectLoginProvider(c *cli.Context, settings connectionSettings) (types.LoginProvider, error) {
	cl, done, err := settings.newLoginClient(c, "")
	if err != nil {
		return types.LoginProvider{}, err
	}
	defer done()
	progressBar(c).Start("waiting for the cluster")
	defer progressBar(c).Stop()
	defer startSlowResponseWarning(c)()
	providers, err := cl.LoginProviders(c.Context)
	if err != nil {
		return types.LoginProvider{}, err
	}
	if len(providers) == 0 {
		return types.LoginProvider{}, errors.New("the cluster has no login rule for people; " +
			"use --jwt, or ask a superuser for a rule with --provider oidc")
	}
	var choices []string
	var selected []types.LoginProvider
	for _, p := range providers {
		choices = append(choices, "--issuer "+p.Issuer+" --client-id "+p.ClientID)
		if cmp.Or(c.String("issuer"), p.Issuer) == p.Issuer && cmp.Or(c.String("client-id"), p.ClientID) == p.ClientID {
			selected = append(selected, p)
		}
	}
	if len(selected) != 1 {
		return types.LoginProvider{}, usageErrorf("select one identity provider:\n  %s", strings.Join(choices, "\n  "))
	}
	return selected[0], nil
}

// startBrowser ignores failures, because the person can still open the printed URL.
func startBrowser(url string) {
	program := "xdg-open"
	if runtime.GOOS == "darwin" {
		program = "open"
	}
	if browser := exec.Command(cmp.Or(os.Getenv("BROWSER"), program), url); browser.Start() == nil {
		go func() { _ = browser.Wait() }()
	}
}
