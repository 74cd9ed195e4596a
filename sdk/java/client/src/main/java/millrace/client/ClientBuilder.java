package millrace.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.TlsChannelCredentials;
import java.io.FileNotFoundException;
import java.io.IOException;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.time.Duration;
import java.util.Base64;
import java.util.List;

/** The options of a {@link Client}. */
public final class ClientBuilder {
    // A node remembers a request id for an hour. A later retry could write twice.
    private static final Duration TIMEOUT_MAX = Duration.ofMinutes(30);

    final List<String> addresses;
    final Metadata headers = new Metadata();
    Duration timeout = Duration.ofSeconds(60);
    Duration attemptTimeout = Duration.ofSeconds(5);
    long versionBytesMax = 256L << 20;
    String tlsName;
    private boolean usesTls;
    private Path ca;
    private Path certificate;
    private Path key;

    ClientBuilder(List<String> addresses) {
        if (addresses.isEmpty() || !addresses.stream().allMatch(one -> one.matches("[^\\s,/]+:\\d+"))) {
            throw badConfig("addresses (" + addresses + ") must be one or more HOST:PORT");
        }
        this.addresses = addresses;
    }

    /** The client connects at its first call. */
    public Client build() {
        return new Client(this);
    }

    /** Uses TLS with the JVM's trusted CAs. The other TLS options and a password imply it. */
    public ClientBuilder tls() {
        usesTls = true;
        return this;
    }

    /** Trusts only the CAs in this PEM file. Each new connection reads it again. */
    public ClientBuilder tlsCa(Path file) {
        ca = file;
        return tls();
    }

    /** Authenticates with a certificate and its PKCS #8 key, both PEM. Each new connection rereads them. */
    public ClientBuilder tlsCertificate(Path certificateFile, Path keyFile) {
        certificate = certificateFile;
        key = keyFile;
        return tls();
    }

    /** The name in the nodes' certificates. Default: the host of each address. */
    public ClientBuilder tlsName(String name) {
        tlsName = name;
        return tls();
    }

    public ClientBuilder password(String user, String password) {
        var name = Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
        byte[] login = (user + ":" + password).getBytes(UTF_8);
        headers.discardAll(name);
        headers.put(name, "Basic " + Base64.getEncoder().encodeToString(login));
        return tls();
    }

    /** The time for a call or transaction with its retries. Default: 60 s. */
    public ClientBuilder timeout(Duration value) {
        timeout = checked("timeout", value);
        return this;
    }

    /** How long to wait for a node before trying the next. It doubles within a call. Default: 5 s. */
    public ClientBuilder attemptTimeout(Duration value) {
        attemptTimeout = checked("attemptTimeout", value);
        return this;
    }

    /** The largest version that a pull joins in memory, as encoded. Default: 256 MiB. */
    public ClientBuilder versionBytesMax(long bytes) {
        versionBytesMax = bytes;
        return this;
    }

    ChannelCredentials credentials() {
        if (!usesTls) {
            return InsecureChannelCredentials.create();
        }
        try {
            return ca == null && certificate == null ? fixedTls() : reloadingTls();
        } catch (FileNotFoundException error) {
            throw badConfig("cannot read " + error.getMessage());
        } catch (IOException | GeneralSecurityException | RuntimeException error) {
            throw badConfig("cannot use the TLS files: " + error.getMessage());
        }
    }

    private ChannelCredentials reloadingTls() throws IOException, GeneralSecurityException {
        try {
            return new ReloadingTls(ca, certificate, certificate == null ? null : key).credentials();
        } catch (NoClassDefFoundError withoutNetty) {
            // The application has replaced gRPC's transport.
            return fixedTls();
        }
    }

    private ChannelCredentials fixedTls() throws IOException {
        var tls = TlsChannelCredentials.newBuilder();
        if (ca != null) {
            tls.trustManager(ca.toFile());
        }
        if (certificate != null) {
            tls.keyManager(certificate.toFile(), key.toFile());
        }
        return tls.build();
    }

    private static Duration checked(String name, Duration value) {
        if (value.toMillis() <= 0 || value.compareTo(TIMEOUT_MAX) > 0) {
            throw badConfig(name + " (" + value + ") must be positive and at most " + TIMEOUT_MAX);
        }
        return value;
    }

    private static MillraceException badConfig(String detail) {
        return MillraceException.permanent("bad_config", detail);
    }
}
