// Uses the gateway's state table and an unreplicated table, and then goes on in a Tidemark region that lacks both.
// Arguments: the endpoint, and a replicated table with the family d. The unreplicated table is "scratch".

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import org.apache.hadoop.hbase.DoNotRetryIOException;
import org.apache.hadoop.hbase.NotServingRegionException;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Admin;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Put;

final class StateTable {
    private static final byte[] D = toBytes("d");

    public static void main(String[] arguments) {
        Check.main(() -> {
            TableName name = TableName.valueOf(arguments[1]);
            Connection connection = Check.connect(arguments[0]);
            Admin admin = connection.getAdmin();
            connection.getTable(name).put(new Put(D).addColumn(D, D, D));
            admin.disableTable(name);
            Check.fails(DoNotRetryIOException.class, "truncating", () -> admin.truncateTable(name, true));
            Check.fails(DoNotRetryIOException.class, "deleting", () -> admin.deleteTable(name));
            admin.enableTable(name);
            Check.that(connection.getTable(name).exists(new Get(D)), "the row has survived");
            connection.getTable(TableName.valueOf("scratch")).put(new Put(D).addColumn(D, D, D));
            Check.say("ready");
            Check.hear();

            Connection later = Check.connect(arguments[0]);
            later.getTable(name).put(new Put(toBytes("later")).addColumn(D, D, D));
            Check.that(connection.getTable(name).exists(new Get(toBytes("later"))), "the row after the failover");
            Check.that(admin.isTableEnabled(name) && admin.getDescriptor(name).hasColumnFamily(D), "the table");
            Check.fails(DoNotRetryIOException.class, "disabling without the state", () -> admin.disableTable(name));

            // The unreplicated table is out of reach. It must not seem to be missing, nor be created a second time.
            TableName scratch = TableName.valueOf("scratch");
            var descriptor = Check.describe("scratch", 1, "d");
            Check.fails(DoNotRetryIOException.class, "creating it again", () -> admin.createTable(descriptor));
            // A lookup that failed or waited would keep the client from locating any other table.
            later.getRegionLocator(scratch).getRegionLocation(D, true);
            System.setProperty("hbase.client.retries.number", "1");
            Connection impatient = Check.connect(arguments[0]);
            Class<NotServingRegionException> offline = NotServingRegionException.class;
            Check.fails(offline, "looking for it", () -> impatient.getAdmin().tableExists(scratch));
            Check.fails(offline, "reading it", () -> impatient.getTable(scratch).get(new Get(D)));
        });
    }
}
