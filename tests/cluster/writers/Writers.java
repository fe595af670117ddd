import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.concurrent.locks.LockSupport;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Writes keys over one shared HTTP/2 connection. See test_restart_with_other_clients.py. */
public class Writers {
    public static void main(String[] arguments) throws Exception {
        var client = HttpClient.newBuilder().sslContext(trusting(System.getenv("SSL_CERT_FILE"))).build();
        for (int writer = 0; writer < arguments.length - 2; writer++) {
            String prefix = arguments[0] + writer + "/", url = arguments[writer + 2];
            new Thread(() -> {
                for (int count = 0; Files.exists(Path.of(arguments[1])); count++) {
                    System.out.println(prefix + count + " " + put(client, url + "/v1/kv/" + prefix + count));
                }
            }).start();
        }
    }

    static String put(HttpClient client, String url) {
        var request = HttpRequest.newBuilder(URI.create(url)).timeout(Duration.ofSeconds(30));
        try {
            var response = client.send(
                request.PUT(HttpRequest.BodyPublishers.ofString("v")).build(), HttpResponse.BodyHandlers.ofString());
            if (response.statusCode() != 201) {
                throw new IOException(response.version() + " " + response.statusCode());
            }
            // After a failed attempt to connect, Java 17 no longer offers HTTP/2 to that node.
            return response.version() == HttpClient.Version.HTTP_2 ? "created" : "created over HTTP/1.1";
        } catch (IOException | InterruptedException error) {
            LockSupport.parkNanos(200_000_000);
            return error.toString();
        }
    }

    static SSLContext trusting(String authority) throws Exception {
        var store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null);
        try (var file = Files.newInputStream(Path.of(authority))) {
            store.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(file));
        }
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(store);
        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        return context;
    }
}
