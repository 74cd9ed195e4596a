package millrace

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
)

const (
	responseBytesMax = 64 << 20
	// The cluster keeps a request id for an hour. A later retry could write twice.
	timeoutMax = 30 * time.Minute
)

// Options configure a [Client]. Only Addresses is required.
type Options struct {
	// Addresses are the --api addresses of one cluster's nodes, as HOST:PORT.
	Addresses []string
	// TLS has the CA and any client certificate, for nodes with --api-tls.
	TLS *tls.Config
	// TLSFiles turns TLS on, with files that can be renewed. TLS may add other settings.
	TLSFiles TLSFiles
	// User and Password need TLS.
	User, Password string
	// Timeout limits a call with all of its retries. Default: one minute; at most 30 minutes.
	Timeout time.Duration
	// AttemptTimeout is how long a call waits before it tries the next node. It doubles each time that it
	// passes. Default: 5 s.
	AttemptTimeout time.Duration
	// VersionBytesMax limits the encoded size of one version in a pull. Default: 1 GiB.
	VersionBytesMax int
	// DialOptions are passed to gRPC, for example for tracing.
	DialOptions []grpc.DialOption
}

func (o Options) check() error {
	switch {
	case len(o.Addresses) == 0:
		return newError("bad_config", "Addresses is empty")
	case (o.User == "") != (o.Password == ""):
		return newError("bad_config", "User and Password must be set together")
	case (o.TLSFiles.Certificate == "") != (o.TLSFiles.Key == ""):
		return newError("bad_config", "TLSFiles.Certificate and TLSFiles.Key must be set together")
	case o.User != "" && o.TLS == nil && o.TLSFiles == TLSFiles{}:
		return newError("bad_config", "Password needs TLS")
	case o.Timeout < 0 || o.AttemptTimeout < 0 || o.VersionBytesMax < 0:
		return newError("bad_config", "Timeout, AttemptTimeout and VersionBytesMax cannot be negative")
	case o.Timeout > timeoutMax:
		return newError("bad_config", "Timeout (%v) must be at most %v", o.Timeout, timeoutMax)
	}
	for _, address := range o.Addresses {
		// gRPC would add port 443, or retry until the timeout.
		if _, port, err := net.SplitHostPort(address); err != nil || port == "" {
			return newError("bad_config", "an address (%q) must be HOST:PORT", address)
		}
	}
	return nil
}

func (o Options) withDefaults() Options {
	o.Timeout = cmp.Or(o.Timeout, time.Minute)
	o.AttemptTimeout = cmp.Or(o.AttemptTimeout, 5*time.Second)
	o.VersionBytesMax = cmp.Or(o.VersionBytesMax, 1<<30)
	return o
}

func (o Options) transport() (credentials.TransportCredentials, error) {
	switch {
	case o.TLSFiles != TLSFiles{}:
		return newReloadingTLS(o.TLSFiles, o.TLS)
	case o.TLS != nil:
		return credentials.NewTLS(o.TLS), nil
	}
	return insecure.NewCredentials(), nil
}

func (o Options) dialOptions(transport credentials.TransportCredentials) []grpc.DialOption {
	// gRPC's own delay grows to two minutes, during which a restarted node would stay unused.
	reconnect := backoff.DefaultConfig
	reconnect.BaseDelay, reconnect.MaxDelay = pauseMin, pauseMax
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 20 * time.Second}),
		// Replaces a connection that has died without a reset.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(responseBytesMax)),
		// A retry policy from DNS would hide attempts whose outcome is unknown.
		grpc.WithDisableServiceConfig(),
	}
	if o.User != "" {
		login := base64.StdEncoding.EncodeToString([]byte(o.User + ":" + o.Password))
		options = append(options, grpc.WithPerRPCCredentials(basicLogin(login)))
	}
	return append(options, o.DialOptions...)
}

type basicLogin string

func (login basicLogin) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Basic " + string(login)}, nil
}

func (basicLogin) RequireTransportSecurity() bool { return true }
