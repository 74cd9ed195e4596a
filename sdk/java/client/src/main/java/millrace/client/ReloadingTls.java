package millrace.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import io.grpc.ChannelCredentials;
import io.grpc.netty.shaded.io.grpc.netty.GrpcSslContexts;
import io.grpc.netty.shaded.io.grpc.netty.NettySslContextChannelCredentials;
import io.grpc.netty.shaded.io.netty.buffer.ByteBufAllocator;
import io.grpc.netty.shaded.io.netty.handler.ssl.ApplicationProtocolNegotiator;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContext;
import java.io.ByteArrayInputStream;
import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.Signature;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.List;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLSessionContext;

/**
 * Reads the TLS files for each new connection. It replaces the whole context, because with only a new key
 * manager a resumed session would keep the old certificate. gRPC turns on name verification for each engine.
 */
final class ReloadingTls extends SslContext {
    private final Path caFile;
    private final Path certificateFile;
    private final Path keyFile;
    private Contents contents;
    private volatile SslContext context;

    ReloadingTls(Path ca, Path certificate, Path key) throws IOException, GeneralSecurityException {
        caFile = ca;
        certificateFile = certificate;
        keyFile = key;
        contents = readFiles();
        context = contents.newContext();
    }

    ChannelCredentials credentials() {
        return NettySslContextChannelCredentials.create(this);
    }

    @Override
    public SSLEngine newEngine(ByteBufAllocator allocator) {
        return reload().newEngine(allocator);
    }

    @Override
    public SSLEngine newEngine(ByteBufAllocator allocator, String host, int port) {
        return reload().newEngine(allocator, host, port);
    }

    @Override
    public boolean isClient() {
        return true;
    }

    @Override
    public List<String> cipherSuites() {
        return context.cipherSuites();
    }

    @Override
    @SuppressWarnings("deprecation")
    public ApplicationProtocolNegotiator applicationProtocolNegotiator() {
        return context.applicationProtocolNegotiator();
    }

    @Override
    public SSLSessionContext sessionContext() {
        return context.sessionContext();
    }

    private synchronized SslContext reload() {
        try {
            var found = readFiles();
            if (!found.equals(contents) && found.isComplete() && found.keyMatches()) {
                context = found.newContext();
                contents = found;
            }
        } catch (IOException | GeneralSecurityException | RuntimeException ignored) {
            // A renewal may be under way, so the last usable contents apply.
        }
        return context;
    }

    private Contents readFiles() throws IOException {
        return new Contents(read(caFile), read(certificateFile), read(keyFile));
    }

    private static String read(Path file) throws IOException {
        if (file == null) {
            return null;
        }
        try (var input = new FileInputStream(file.toFile())) {
            return new String(input.readAllBytes(), ISO_8859_1);
        }
    }

    private static InputStream stream(String text) {
        return new ByteArrayInputStream(text.getBytes(ISO_8859_1));
    }

    /** A component is null if its file is not configured. */
    private record Contents(String ca, String chain, String key) {
        SslContext newContext() throws IOException, GeneralSecurityException {
            var builder = GrpcSslContexts.forClient();
            if (ca != null) {
                // With an empty array instead of a factory, Netty could trust the JVM's CAs.
                builder.trustManager(buildTrustManagerFactory(authorities(), null, null));
            }
            if (chain != null) {
                builder.keyManager(stream(chain), stream(key));
            }
            return builder.build();
        }

        /** The parsers accept an empty CA file, and a chain whose last block is half-written. */
        boolean isComplete() throws GeneralSecurityException {
            return (ca == null || authorities().length > 0)
                    && (chain == null || chain.lastIndexOf("-----BEGIN") < chain.lastIndexOf("-----END"));
        }

        boolean keyMatches() throws IOException, GeneralSecurityException {
            if (chain == null) {
                return true;
            }
            var privateKey = toPrivateKey(stream(key), null);
            var signature = Signature.getInstance(switch (privateKey.getAlgorithm()) {
                case "EC", "ECDSA" -> "SHA256withECDSA";
                case "RSA" -> "SHA256withRSA";
                default -> privateKey.getAlgorithm();
            });
            signature.initSign(privateKey);
            byte[] signed = signature.sign();
            signature.initVerify(toX509Certificates(stream(chain))[0].getPublicKey());
            return signature.verify(signed);
        }

        private X509Certificate[] authorities() throws GeneralSecurityException {
            // `millrace certificate revoke` adds revocation lists, which the JDK would parse as certificates.
            String text = ca.replaceAll("-----BEGIN X509 CRL-----[^-]*-----END X509 CRL-----", "");
            return CertificateFactory.getInstance("X.509").generateCertificates(stream(text))
                    .toArray(X509Certificate[]::new);
        }
    }
}
