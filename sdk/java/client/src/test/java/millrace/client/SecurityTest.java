package millrace.client;

import static java.nio.file.StandardCopyOption.REPLACE_EXISTING;
import static java.nio.file.StandardOpenOption.APPEND;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collections;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** TLS, with passwords and with client certificates. */
class SecurityTest {
    @TempDir
    Path directory;

    @Test
    void onlyTheRightCredentialsAreAccepted() throws Exception {
        issue("node");
        issue("shop");
        Files.writeString(file("policy"), "[principals.shop]\nadmin = [\"*\"]\n");
        run("secret\n", Node.binary(), "kafka user add shop --file users");
        try (var node = new Node(directory, "--api-tls", "--policy=" + file("policy"),
                "--kafka-users=" + file("users"), "--tls-client-ca=" + file("shop-ca.pem"),
                "--tls-cert=" + file("node.pem"), "--tls-key=" + file("node.key"))) {
            assertEquals("ok", create(trusting(node).password("shop", "secret")));
            assertEquals("ok", create(trusting(node).tlsCertificate(file("shop.pem"), file("shop.key"))));
            assertEquals("permission_denied", create(trusting(node).password("shop", "wrong")));
            assertEquals("permission_denied", create(trusting(node)));
            var otherName = trusting(node).password("shop", "secret").tlsName("other");
            assertNotEquals("ok", create(otherName.timeout(Duration.ofSeconds(1))));
            assertEquals("bad_config", create(trusting(node).tlsCa(file("absent"))));
            assertEquals("bad_config", create(trusting(node).tlsCa(file("policy"))));
        }
    }

    @Test
    void renewedFilesAreUsed() throws Exception {
        issue("node");
        issue("shop");
        run("", "openssl", "req -config /dev/null -x509 -noenc -newkey rsa:2048 -subj /CN=shop -out new.pem "
                + "-keyout new.key -addext subjectAltName=DNS:shop -CA shop-ca.pem -CAkey shop-ca.key");
        try (var node = new Node(directory, "--api-tls", "--tls-client-ca=" + file("shop-ca.pem"),
                "--tls-cert=" + file("node.pem"), "--tls-key=" + file("node.key"));
                var client = trusting(node).tlsCertificate(file("shop.pem"), file("shop.key"))
                        .timeout(Duration.ofSeconds(8)).build()) {
            client.createStream("first");

            // The key does not match, so the old pair applies.
            Files.copy(file("node.key"), file("shop.key"), REPLACE_EXISTING);
            node.restart();
            client.createStream("mismatched");

            Files.writeString(file("config"), "[ca]\ndatabase=index\ncrlnumber=number\n");
            Files.writeString(file("index"), "");
            Files.writeString(file("number"), "01\n");
            String ca = "ca -config config -name ca -md sha256 -cert shop-ca.pem -keyfile shop-ca.key ";
            run("", "openssl", ca + "-revoke shop.pem");
            run("", "openssl", ca + "-gencrl -crldays 1 -out crl");
            Files.write(file("shop-ca.pem"), Files.readAllBytes(file("crl")), APPEND);
            node.reload();
            assertThrows(MillraceException.class, () -> {
                for (int attempt = 0; attempt < 1000; attempt++) {
                    client.createStream("revoked");
                    Thread.sleep(20);
                }
            });
            Files.move(file("new.key"), file("shop.key"), REPLACE_EXISTING);
            Files.move(file("new.pem"), file("shop.pem"), REPLACE_EXISTING);
            client.createStream("renewed");

            // New CAs on both sides, with a revocation list in the client's CA file.
            issue("node");
            issue("shop");
            Files.write(file("node-ca.pem"), Files.readAllBytes(file("crl")), APPEND);
            node.restart();
            client.createStream("rotated");
        }
    }

    private ClientBuilder trusting(Node node) {
        return Client.builder(node.address()).tlsCa(file("node-ca.pem")).tlsName("node");
    }

    private static String create(ClientBuilder options) {
        try (var client = options.build()) {
            return client.createStream("ok").getName();
        } catch (MillraceException error) {
            return error.code();
        }
    }

    /** A certificate with a CA of its own. */
    private void issue(String name) throws Exception {
        String request = "req -config /dev/null -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 "
                + "-subj /CN=NAME -out NAME.pem -keyout NAME.key -addext ";
        run("", "openssl", request.replace("NAME", name + "-ca") + "basicConstraints=critical,CA:TRUE");
        String signed = request + "subjectAltName=DNS:NAME -CA NAME-ca.pem -CAkey NAME-ca.key";
        run("", "openssl", signed.replace("NAME", name));
    }

    private void run(String input, String program, String arguments) throws Exception {
        var command = new ProcessBuilder(program).directory(directory.toFile());
        Collections.addAll(command.command(), arguments.split(" "));
        Node.run(command, input);
    }

    private Path file(String name) {
        return directory.resolve(name);
    }
}
