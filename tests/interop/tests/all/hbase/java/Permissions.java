// Tries a get, a scan, a put, an increment and DDL with each of several certificates, and prints the outcomes.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import java.io.IOException;
import java.nio.file.Path;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.ConnectionFactory;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Scan;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.security.AccessDeniedException;

/**
 * Arguments: the endpoint, a table with the family d, the CA's certificate, and then PEM files with a key and its
 * certificate. Instead of a file, "anonymous" uses TLS without a certificate and "plaintext" uses no TLS.
 */
final class Permissions {
    private static final byte[] D = toBytes("d");

    public static void main(String[] arguments) {
        Check.main(() -> {
            for (int index = 3; index < arguments.length; index++) {
                Configuration configuration = configure(arguments[0], arguments[2], arguments[index]);
                String name = Path.of(arguments[index]).getFileName().toString().replace(".pem", "");
                try (Connection connection = ConnectionFactory.createConnection(configuration)) {
                    Table table = connection.getTable(TableName.valueOf(arguments[1]));
                    byte[] row = toBytes(name);
                    Check.say(name + ":"
                            + " get " + outcome(() -> table.get(new Get(D)))
                            + ", scan " + outcome(() -> table.getScanner(new Scan()).next())
                            + ", put " + outcome(() -> table.put(new Put(row).addColumn(D, D, D)))
                            + ", increment " + outcome(() -> table.incrementColumnValue(row, D, row, 1))
                            + ", create " + outcome(() -> Check.create(connection, name, 1, "d"))
                            + ", disable " + outcome(() -> connection.getAdmin().disableTable(table.getName())));
                }
            }
        });
    }

    private static Configuration configure(String endpoint, String ca, String keystore) {
        Configuration configuration = Check.configuration(endpoint);
        configuration.setInt("hbase.client.retries.number", 1);
        configuration.setBoolean("hbase.client.netty.tls.enabled", !keystore.equals("plaintext"));
        configuration.set("hbase.rpc.tls.truststore.location", ca);
        configuration.set("hbase.rpc.tls.truststore.type", "PEM");
        if (keystore.endsWith(".pem")) {
            configuration.set("hbase.rpc.tls.keystore.location", keystore);
            configuration.set("hbase.rpc.tls.keystore.type", "PEM");
        }
        return configuration;
    }

    private static String outcome(Check.Body body) throws Exception {
        try {
            body.run();
            return "ok";
        } catch (IOException failure) {
            System.err.println(failure);
            return Check.isCausedBy(failure, AccessDeniedException.class) ? "denied" : "refused";
        }
    }
}
