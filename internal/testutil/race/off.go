//go:build !race

package race

const (
	Enabled   = false
	BuildFlag = "-race=false"
)
