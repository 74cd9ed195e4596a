package millrace_test

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"millrace"
)

func TestBadOptionsAreRefused(t *testing.T) {
	addresses := []string{"127.0.0.1:0"}
	for _, options := range []millrace.Options{
		{},
		{Addresses: []string{"127.0.0.1"}},
		{Addresses: []string{"http://127.0.0.1:0"}},
		{Addresses: []string{"127.0.0.1:0,127.0.0.1:0"}},
		{Addresses: addresses, User: "shop", Password: "without TLS"},
		{Addresses: addresses, Password: "without a user", TLS: &tls.Config{}},
		{Addresses: addresses, Timeout: time.Hour},
		{Addresses: addresses, AttemptTimeout: -1},
	} {
		_, err := millrace.NewClient(options)
		fails(t, err, "bad_config")
	}
}

func TestLoginByCertificateOrPassword(t *testing.T) {
	t.Chdir(t.TempDir())
	issue(t, "ca", "-addext basicConstraints=critical,CA:TRUE")
	for _, name := range []string{"node", "shop"} {
		issue(t, name, "-CA ca.pem -CAkey ca.key -addext subjectAltName=DNS:millrace,IP:127.0.0.1")
	}
	run(t, binary(t), "kafka user add shop --file users", "secret\n")
	succeeds(t, os.WriteFile("policy.toml", []byte("[principals.shop]\nadmin = [\"events\"]\n"), 0o600))
	n := startNode(t, "--api-tls", "--tls-cert", "node.pem", "--tls-key", "node.key",
		"--tls-client-ca", "ca.pem", "--policy", "policy.toml", "--kafka-users", "users")
	create := func(options millrace.Options) error {
		_, err := n.connect(options).CreateStream(t.Context(), events)
		return err
	}

	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(must(os.ReadFile("ca.pem")))
	fails(t, create(millrace.Options{TLS: config}), "permission_denied")
	fails(t, create(millrace.Options{TLS: config, User: "shop", Password: "wrong"}), "permission_denied")
	succeeds(t, create(millrace.Options{TLS: config, User: "shop", Password: "secret"}))
	config.Certificates = []tls.Certificate{must(tls.LoadX509KeyPair("shop.pem", "shop.key"))}
	succeeds(t, create(millrace.Options{TLS: config}))
}

func issue(t *testing.T, name, options string) {
	arguments := "req -config /dev/null -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 " +
		strings.ReplaceAll("-subj /CN=NAME -out NAME.pem -keyout NAME.key ", "NAME", name)
	run(t, "openssl", arguments+options, "")
}

func run(t *testing.T, program, arguments, input string) {
	command := exec.Command(program, strings.Fields(arguments)...)
	command.Stdin = strings.NewReader(input)
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", command, err, output)
	}
}
