package millrace_test

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"os/exec"
	"strings"
	"syscall"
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
		{Addresses: addresses, TLSFiles: millrace.TLSFiles{CA: os.DevNull}},
		{Addresses: addresses, TLSFiles: millrace.TLSFiles{Key: "without a certificate"}},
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

func TestRenewedFilesAreUsed(t *testing.T) {
	t.Chdir(t.TempDir())
	issueNode := func(address string) {
		issue(t, "node-ca", "-addext basicConstraints=critical,CA:TRUE")
		issue(t, "node", "-CA node-ca.pem -CAkey node-ca.key -addext subjectAltName=DNS:millrace,IP:"+address)
	}
	issueNode("127.0.0.1")
	issue(t, "ca", "-addext basicConstraints=critical,CA:TRUE")
	for _, name := range []string{"shop", "new"} {
		issue(t, name, "-CA ca.pem -CAkey ca.key -addext subjectAltName=DNS:shop")
	}
	n := startNode(t, "--api-tls", "--tls-cert=node.pem", "--tls-key=node.key", "--tls-client-ca=ca.pem")
	files := millrace.TLSFiles{CA: "node-ca.pem", Certificate: "shop.pem", Key: "shop.key"}
	client := n.connect(millrace.Options{TLSFiles: files, Timeout: 3 * time.Second})
	create := func() error {
		_, err := client.CreateStream(t.Context(), events)
		return err
	}
	reconnect := func() error {
		n.kill()
		n.start()
		return create()
	}
	succeeds(t, create())

	// The key does not match yet, so the old pair applies.
	succeeds(t, os.Rename("new.key", "shop.key"))
	succeeds(t, reconnect())

	config := "[ca]\ndatabase=index\ncrlnumber=number\n"
	for file, text := range map[string]string{"config": config, "index": "", "number": "01\n"} {
		succeeds(t, os.WriteFile(file, []byte(text), 0o600))
	}
	const ca = "ca -config config -name ca -md sha256 -cert ca.pem -keyfile ca.key "
	run(t, "openssl", ca+"-revoke shop.pem", "")
	run(t, "openssl", ca+"-gencrl -crldays 1 -out crl", "")
	withList := append(must(os.ReadFile("ca.pem")), must(os.ReadFile("crl"))...)
	succeeds(t, os.WriteFile("ca.pem", withList, 0o600))
	succeeds(t, n.process.Process.Signal(syscall.SIGHUP))
	for start := time.Now(); create() == nil; time.Sleep(20 * time.Millisecond) {
		if time.Since(start) > 20*time.Second {
			t.Fatal("the revoked certificate still works")
		}
	}
	succeeds(t, os.Rename("new.pem", "shop.pem"))
	succeeds(t, create())

	// A new CA is trusted, but only for the right name.
	issueNode("127.0.0.1")
	succeeds(t, reconnect())
	issueNode("127.0.0.2")
	if reconnect() == nil {
		t.Fatal("a certificate for another address was accepted")
	}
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
