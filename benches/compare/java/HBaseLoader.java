// Writes to HBase with its Java client, in the usual layout: a row per device and timestamp, a column per metric.
//
//     device-0000017 | milliseconds since 1970, 8 bytes big-endian    d:metric_00 = 8-byte float, big-endian   ...
//
// One region and one column family with default settings: no compression and no block encoding.

import java.util.ArrayList;
import java.util.List;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hbase.HBaseConfiguration;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Admin;
import org.apache.hadoop.hbase.client.ColumnFamilyDescriptorBuilder;
import org.apache.hadoop.hbase.client.CompactionState;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.ConnectionFactory;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.ResultScanner;
import org.apache.hadoop.hbase.client.Scan;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.client.TableDescriptorBuilder;
import org.apache.hadoop.hbase.filter.KeyOnlyFilter;
import org.apache.hadoop.hbase.util.Bytes;

/** Arguments: the port to listen on and the comma-separated metric names. hbase-site.xml is on the class path. */
final class HBaseLoader implements Loader.Store {
    private static final TableName TABLE = TableName.valueOf("bench");
    private static final byte[] FAMILY = Bytes.toBytes("d");
    private static final long COMPACTION_TIMEOUT_MS = 600_000;

    private final Connection connection;
    private final byte[][] qualifiers;

    private HBaseLoader(Connection connection, String[] names) {
        this.connection = connection;
        this.qualifiers = new byte[names.length][];
        for (int metric = 0; metric < names.length; metric++) {
            qualifiers[metric] = Bytes.toBytes(names[metric]);
        }
    }

    public static void main(String[] arguments) throws Exception {
        Configuration configuration = HBaseConfiguration.create();
        Connection connection = ConnectionFactory.createConnection(configuration);
        // The client retries until the server is up.
        try (Admin admin = connection.getAdmin()) {
            admin.createTable(
                    TableDescriptorBuilder.newBuilder(TABLE)
                            .setColumnFamily(ColumnFamilyDescriptorBuilder.of(FAMILY))
                            .build());
        }
        Loader.serve(Integer.parseInt(arguments[0]), new HBaseLoader(connection, arguments[1].split(",")));
    }

    @Override
    public Loader.Writer writer() throws Exception {
        Table table = connection.getTable(TABLE);
        return batch -> {
            List<Put> puts = new ArrayList<>(batch.points);
            for (int point = 0; point < batch.points; point++) {
                long millis = batch.millis[point];
                Put put = new Put(Bytes.add(batch.devices[point], Bytes.toBytes(millis)), millis);
                for (int metric = 0; metric < batch.metrics; metric++) {
                    put.addColumn(FAMILY, qualifiers[metric], Bytes.toBytes(batch.value(point, metric)));
                }
                puts.add(put);
            }
            table.put(puts);
        };
    }

    @Override
    public void settle() throws Exception {
        try (Admin admin = connection.getAdmin()) {
            // Closing a region flushes its memstore. Admin.flush is not used, because its procedure can hang
            // when another flush is already running (seen with 2.6.4).
            admin.disableTable(TABLE);
            admin.enableTable(TABLE);
            long requestedAt = System.currentTimeMillis();
            admin.majorCompact(TABLE);
            // The compaction state is also NONE before it starts, so check the age of the oldest output file.
            while (admin.getLastMajorCompactionTimestamp(TABLE) < requestedAt
                    || admin.getCompactionState(TABLE) != CompactionState.NONE) {
                if (System.currentTimeMillis() > requestedAt + COMPACTION_TIMEOUT_MS) {
                    throw new IllegalStateException("the major compaction did not finish");
                }
                Thread.sleep(250);
            }
            // Compacted files leave the table's directory after two minutes, or when the region is closed.
            admin.disableTable(TABLE);
            admin.enableTable(TABLE);
        }
    }

    /** Counts cells with a key-only scan. */
    @Override
    public long count() throws Exception {
        long cells = 0;
        Scan scan = new Scan().setFilter(new KeyOnlyFilter()).setCacheBlocks(false);
        try (Table table = connection.getTable(TABLE);
                ResultScanner results = table.getScanner(scan)) {
            for (Result result : results) {
                cells += result.size();
            }
        }
        return cells;
    }
}
