// Puts on a connection whose increments wait for their lost home region. Arguments: the endpoint and the table.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.ConnectionFactory;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.util.Bytes;

final class Backlog {
    private static final byte[] D = toBytes("d");
    private static final int INCREMENTS = 800;

    public static void main(String[] arguments) {
        Check.main(() -> {
            var connection = ConnectionFactory.createAsyncConnection(Check.configuration(arguments[0])).get();
            var table = connection.getTable(TableName.valueOf(arguments[1]));
            Put put = new Put(toBytes("put")).addColumn(D, D, D);
            table.put(put).get();
            Check.say("running");
            Check.hear();
            table.put(put).get();
            var increments = IntStream.range(0, INCREMENTS).mapToObj(at -> table.incrementColumnValue(D, D, D, 1));
            var all = CompletableFuture.allOf(increments.toArray(CompletableFuture[]::new));
            long began = System.nanoTime();
            table.put(put).get();
            Check.say("pause " + (System.nanoTime() - began) / 1_000_000);
            all.get();
            Check.equal((long) INCREMENTS, Bytes.toLong(table.get(new Get(D)).get().value()), "the counter");
        });
    }
}
