package millrace

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"sync"

	"google.golang.org/grpc/credentials"
)

// TLSFiles names PEM files that are read for each new connection. While they are unusable, as between the
// writes of a key and its certificate, the last usable contents apply.
type TLSFiles struct {
	// CA replaces the RootCAs of Options.TLS.
	CA string
	// Certificate and Key replace the client certificate of Options.TLS.
	Certificate, Key string
}

func (f TLSFiles) load(base *tls.Config) (credentials.TransportCredentials, error) {
	config := cmp.Or(base.Clone(), &tls.Config{})
	// A resumed session would keep the old certificate.
	config.ClientSessionCache = nil
	if f.CA != "" {
		ca, err := readPEM(f.CA)
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(ca) {
			return nil, fmt.Errorf("%s has no certificate", f.CA)
		}
	}
	if f.Certificate != "" {
		chain, chainErr := readPEM(f.Certificate)
		key, keyErr := readPEM(f.Key)
		pair, pairErr := tls.X509KeyPair(chain, key)
		if err := cmp.Or(chainErr, keyErr, pairErr); err != nil {
			return nil, err
		}
		config.Certificates, config.GetClientCertificate = []tls.Certificate{pair}, nil
	}
	return credentials.NewTLS(config), nil
}

// readPEM refuses a half-written block, which the parsers would skip.
func readPEM(file string) ([]byte, error) {
	text, err := os.ReadFile(file)
	if bytes.Count(text, []byte("-----BEGIN")) != bytes.Count(text, []byte("-----END")) {
		return nil, fmt.Errorf("%s has an incomplete PEM block", file)
	}
	return text, err
}

// reloadingTLS makes a tls.Config for each handshake. A single one could change its CAs only by turning the
// standard verification off.
type reloadingTLS struct {
	credentials.TransportCredentials
	current func() credentials.TransportCredentials
}

func newReloadingTLS(files TLSFiles, base *tls.Config) (credentials.TransportCredentials, error) {
	base = base.Clone()
	last, err := files.load(base)
	if err != nil {
		return nil, newError("bad_config", "cannot use TLSFiles (%+v): %v", files, err)
	}
	var mutex sync.Mutex
	return &reloadingTLS{last, func() credentials.TransportCredentials {
		mutex.Lock()
		defer mutex.Unlock()
		if loaded, err := files.load(base); err == nil {
			last = loaded
		}
		return last
	}}, nil
}

func (r *reloadingTLS) ClientHandshake(
	ctx context.Context, authority string, connection net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return r.current().ClientHandshake(ctx, authority, connection)
}

func (r *reloadingTLS) Clone() credentials.TransportCredentials {
	return &reloadingTLS{r.TransportCredentials.Clone(), r.current}
}
