import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hbase.HBaseConfiguration;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.ConnectionFactory;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.util.Bytes;

/** Writes one row through the chart's gateways, with mutual TLS. */
public class HBaseClient {
    public static void main(String[] arguments) throws Exception {
        Configuration config = HBaseConfiguration.create();
        config.set("hbase.zookeeper.quorum", "tidemark-hbase.db.svc.cluster.local");
        config.set("hbase.client.retries.number", "5");
        config.set("hbase.client.netty.tls.enabled", "true");
        config.set("hbase.rpc.tls.keystore.location", "storm.pem");
        config.set("hbase.rpc.tls.keystore.type", "PEM");
        config.set("hbase.rpc.tls.truststore.location", "gateways/ca.crt");
        config.set("hbase.rpc.tls.truststore.type", "PEM");
        try (var connection = ConnectionFactory.createConnection(config);
                var table = connection.getTable(TableName.valueOf("telemetry"))) {
            Put put = new Put(Bytes.toBytes(arguments[0]));
            table.put(put.addColumn(Bytes.toBytes("m"), Bytes.toBytes("level"), Bytes.toBytes(1.5)));
        }
    }
}
