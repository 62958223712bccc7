// Reads a table as MapReduce and Spark do, through the splits and record readers of TableInputFormat.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import java.util.ArrayList;
import java.util.List;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.mapreduce.TableInputFormat;
import org.apache.hadoop.hbase.util.Bytes;
import org.apache.hadoop.mapreduce.InputSplit;
import org.apache.hadoop.mapreduce.TaskAttemptContext;
import org.apache.hadoop.mapreduce.TaskAttemptID;
import org.apache.hadoop.mapreduce.task.TaskAttemptContextImpl;

/** Argument: the endpoint. */
final class InputSplits {
    public static void main(String[] arguments) {
        Check.main(() -> {
            Connection connection = Check.connect(arguments[0]);
            byte[][] keys = {toBytes("1300"), toBytes("1600")};
            connection.getAdmin().createTable(Check.describe("input", 1, "d"), keys);
            List<Put> puts = new ArrayList<>();
            for (int row = 1000; row < 2000; row++) {
                puts.add(new Put(toBytes("" + row)).addColumn(toBytes("d"), toBytes("q"), toBytes(row)));
            }
            connection.getTable(TableName.valueOf("input")).put(puts);

            Configuration configuration = Check.configuration(arguments[0]);
            configuration.set(TableInputFormat.INPUT_TABLE, "input");
            configuration.set(TableInputFormat.SCAN_ROW_START, "1100");
            TaskAttemptContext context = new TaskAttemptContextImpl(configuration, new TaskAttemptID());
            List<InputSplit> splits = format(configuration).getSplits(context);
            Check.equal(3, splits.size(), "a split for each region");
            int next = 1100;
            for (InputSplit split : splits) {
                try (var reader = format(configuration).createRecordReader(split, context)) {
                    reader.initialize(split, context);
                    while (reader.nextKeyValue()) {
                        Check.equal(next++, Bytes.toInt(reader.getCurrentValue().value()), "the next row");
                    }
                }
            }
            Check.equal(2000, next, "the end of the table");
        });
    }

    private static TableInputFormat format(Configuration configuration) {
        TableInputFormat format = new TableInputFormat();
        format.setConf(configuration);
        return format;
    }
}
