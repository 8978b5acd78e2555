package idtoken

import (
	"context"
	"fmt"
	"net/url"
	"os"
)

// Variables of a job of GitHub Actions that has the permission "id-token: write".
const (
	gitHubURLEnv   = "ACTIONS_ID_TOKEN_REQUEST_URL"
	gitHubTokenEnv = "ACTIONS_ID_TOKEN_REQUEST_TOKEN"
)

// IsGitHubJob reports whether this process runs in GitHub Actions.
func IsGitHubJob() bool {
	return os.Getenv(gitHubURLEnv) != "" || os.Getenv("GITHUB_ACTIONS") == "true"
}

// FromGitHub returns the JWT of this job of GitHub Actions, for an audience.
func FromGitHub(ctx context.Context, audience string) (string, error) {
	address, err := url.Parse(os.Getenv(gitHubURLEnv))
	if err != nil || address.Host == "" {
		return "", fmt.Errorf(`%s holds no URL: give the job the permission "id-token: write"`, gitHubURLEnv)
	}
	query := address.Query()
	query.Set("audience", audience)
	address.RawQuery = query.Encode()
	var response struct {
		Value string `json:"value"`
	}
	if err := getJSON(ctx, address.String(), os.Getenv(gitHubTokenEnv), &response); err != nil {
		return "", fmt.Errorf("cannot get a JWT from GitHub Actions: %w", err)
	}
	return response.Value, nil
}
