// Creates, truncates, deletes and again creates a table through a gateway with two Tidemark regions, and then uses it
// after the loss of the first region. Arguments: the endpoint.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Admin;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Put;

final class ReplicatedTables {
    private static final byte[] D = toBytes("d");
    private static final byte[] KEPT = toBytes("kept");

    public static void main(String[] arguments) {
        Check.main(() -> {
            TableName name = TableName.valueOf("created");
            Connection connection = Check.connect(arguments[0]);
            Admin admin = connection.getAdmin();
            Check.create(connection, "created", 1, "d").put(new Put(D).addColumn(D, D, D));
            admin.disableTable(name);
            admin.truncateTable(name, true);
            Check.that(!connection.getTable(name).exists(new Get(D)), "the row after the truncation");
            connection.getTable(name).put(new Put(D).addColumn(D, D, D));
            admin.disableTable(name);
            admin.deleteTable(name);
            Check.say("deleted");
            Check.hear();

            Check.create(connection, "created", 1, "d").put(new Put(KEPT).addColumn(D, D, D));
            Check.say("ready");
            Check.hear();

            Check.that(connection.getTable(name).exists(new Get(KEPT)), "the row after the failover");
            Check.that(!connection.getTable(name).exists(new Get(D)), "the row of the deleted table");
            admin.disableTable(name);
        });
    }
}
