// Writes one row of cells of 1 MiB, and reads it back in parts.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import java.util.Arrays;
import java.util.Random;
import org.apache.hadoop.hbase.Cell;
import org.apache.hadoop.hbase.CellUtil;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.ResultScanner;
import org.apache.hadoop.hbase.client.Scan;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.util.Bytes;

/** Arguments: the endpoint and the number of cells. */
final class WideRow {
    public static void main(String[] arguments) {
        Check.main(() -> {
            int cells = Integer.parseInt(arguments[1]);
            Table table = Check.create(Check.connect(arguments[0]), "wide", 1, "d");
            for (int index = 0; index < cells; index++) {
                table.put(new Put(toBytes("row")).addColumn(toBytes("d"), toBytes(index), value(index)));
            }
            read(table, new Scan().setAllowPartialResults(true), cells);
            read(table, new Scan().setBatch(3).setReversed(true), cells);
        });
    }

    private static void read(Table table, Scan scan, int cells) throws Exception {
        int index = 0;
        try (ResultScanner scanner = table.getScanner(scan)) {
            for (Result part : scanner) {
                for (Cell cell : part.rawCells()) {
                    Check.equal(index, Bytes.toInt(CellUtil.cloneQualifier(cell)), "the next column");
                    Check.that(Arrays.equals(value(index), CellUtil.cloneValue(cell)), "the value of " + index);
                    index++;
                }
            }
        }
        Check.equal(cells, index, "the number of cells");
    }

    private static byte[] value(int index) {
        byte[] value = new byte[1 << 20];
        new Random(index).nextBytes(value);
        return value;
    }
}
