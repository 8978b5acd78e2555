package environ

import (
	"regexp"
	"strings"
)

// processControlVariables are the variables that make a process load code, start another program, trust another
// authority, or send its traffic elsewhere. "*" stands for any text. The list began with that of sudo (env_delete).
// No such list is complete, because each program can have variables of its own.
var processControlVariables = []string{
	// Loaders and the C library.
	"LD_* DYLD_* _RLD* LDR_* LIBPATH SHLIB_PATH GLIBC_* GCONV_PATH GETCONF_DIR MALLOC_* LOCPATH NLSPATH",
	"HOSTALIASES LOCALDOMAIN RES_OPTIONS RESOLV_* TZDIR TERMINFO* TERMCAP TERMPATH LANG LANGUAGE LC_*",
	"GTK_* GIO_* GDK_* QT_* GST_* LIBGL_* SASL_* KRB5* GSS_*",
	// Shells, and the programs that others start.
	"PATH HOME SHELL ENV BASH* SHELLOPTS IFS CDPATH FPATH GLOBIGNORE PS0 PS1 PS2 PS3 PS4 PROMPT_COMMAND",
	"OPTIND RANDOM SRANDOM SECONDS LINENO HISTCMD HISTSIZE MAILCHECK MAILPATH TMOUT", // shells evaluate their values
	"ZDOTDIR NULLCMD READNULLCMD TMPPREFIX HISTFILE INPUTRC POSIXLY_CORRECT TMPDIR TMP TEMP XDG_*",
	"EDITOR VISUAL *PAGER BROWSER LESS* MANOPT VIM* EXINIT *ASKPASS* SSH_AUTH_SOCK SSH_SK_* RSYNC_* GIT_*",
	"TAR_OPTIONS GZIP ZIPOPT UNZIP AWKPATH AWKLIBPATH MAKE* GNUMAKEFLAGS CC CXX CFLAGS CXXFLAGS CPPFLAGS LDFLAGS",
	// Interpreters, virtual machines and their package managers.
	"PYTHON* _PYTHON* __PYVENV_* PYTEST_* PIP_* UV_* VIRTUAL_ENV CONDA_* GUNICORN_CMD_ARGS DJANGO_SETTINGS_MODULE",
	"NODE_* NPM_CONFIG_* YARN_* COREPACK_* BUN_* DENO_* ELECTRON_*",
	"PERL* RUBY* GEM_* BUNDLE_* PHPRC PHP_* LUA_* TCL* R_HOME R_PROFILE* R_ENVIRON* R_LIBS* JULIA_*",
	"ERL_* ELIXIR_* JAVA_* _JAVA_* JDK_* JRE_* JVM_* OPENJ9_* IBM_JAVA_* CLASSPATH LOADER_PATH LOADER_MAIN *_OPTS",
	"DOTNET_* CORECLR_* COMPLUS_* COR_* MONO_* ASPNETCORE_HOSTINGSTARTUPASSEMBLIES",
	"GODEBUG GOFLAGS GOTRACEBACK GOROOT GOPATH GOENV GOPROXY GOTOOLCHAIN RUSTC* RUSTFLAGS CARGO_*",
	// Proxies, trust, and the configuration files of common clients.
	"*_PROXY SSL_CERT_FILE SSL_CERT_DIR SSLKEYLOGFILE OPENSSL_* GNUTLS_* *_CA_BUNDLE GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
	"CURL_HOME WGETRC NETRC PSQLRC GNUPGHOME KUBECONFIG DOCKER_HOST DOCKER_CONFIG AWS_CONFIG_FILE AWS_ENDPOINT_URL*",
	"SPIKE_* SPIFFE_* NOTIFY_SOCKET LISTEN_FDS LISTEN_PID CREDENTIALS_DIRECTORY",
}

var (
	processControlRegexp = regexp.MustCompile("^(?:" +
		strings.NewReplacer(" ", "|", "*", ".*").Replace(strings.Join(processControlVariables, " ")) + ")$")
	// harmlessVariableRegexp matches the ordinary names within those families, such as GIT_TOKEN.
	harmlessVariableRegexp = regexp.MustCompile(`^NODE_ENV$|_(?:TOKEN|PASSWORD|SECRET|KEY|USER|USERNAME)$`)
)

// IsProcessControlVariable reports whether a variable is known to control how a process runs. It ignores case, because
// many programs do.
func IsProcessControlVariable(name string) bool {
	name = strings.ToUpper(name)
	return processControlRegexp.MatchString(name) && !harmlessVariableRegexp.MatchString(name)
}
