// Compares the gateway's protobuf declarations with the descriptors in HBase's jar.
//
// The gateway may omit messages, and fields of the messages that it only sends or that it reads from HBase.

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import org.apache.hbase.thirdparty.com.google.protobuf.DescriptorProtos.DescriptorProto;
import org.apache.hbase.thirdparty.com.google.protobuf.DescriptorProtos.EnumDescriptorProto;
import org.apache.hbase.thirdparty.com.google.protobuf.DescriptorProtos.FieldDescriptorProto;
import org.apache.hbase.thirdparty.com.google.protobuf.DescriptorProtos.FileDescriptorProto;
import org.apache.hbase.thirdparty.com.google.protobuf.DescriptorProtos.FileDescriptorSet;
import org.apache.hbase.thirdparty.com.google.protobuf.Descriptors.FileDescriptor;

/** Argument: a file with the gateway's FileDescriptorSet. */
final class Declarations {
    private static final List<String> FILES = List.of(
            "Admin", "Client", "ClusterStatus", "Comparator", "Filter", "Master", "Registry", "Replication", "RPC",
            "WAL", "ZooKeeper");

    /** For each message and enum, the declaration of each member. */
    private final Map<String, Map<String, String>> members = new TreeMap<>();
    private final Map<String, DescriptorProto> messages = new HashMap<>();

    public static void main(String[] arguments) {
        Check.main(() -> {
            Declarations ours = new Declarations();
            FileDescriptorSet.parseFrom(Files.readAllBytes(Path.of(arguments[0]))).getFileList().forEach(ours::add);
            Declarations theirs = new Declarations();
            for (String file : FILES) {
                Class<?> type = Class.forName("org.apache.hadoop.hbase.shaded.protobuf.generated." + file + "Protos");
                theirs.addWithImports((FileDescriptor) type.getMethod("getDescriptor").invoke(null));
            }
            List<String> differences = ours.compare(theirs);
            Check.that(differences.isEmpty(), "the declarations differ:\n" + String.join("\n", differences));
            int count = ours.members.values().stream().mapToInt(Map::size).sum();
            Check.that(count > 0, "there are no declarations");
            Check.say(count + " fields and values of " + ours.members.size() + " messages and enums equal HBase's");
        });
    }

    private List<String> compare(Declarations hbase) {
        Set<String> complete = new HashSet<>();
        for (String name : messages.keySet()) {
            if (name.matches(".*(Request|RequestHeader|ConnectionHeader|Filter|Comparator)")) {
                reach(name, complete);
            }
        }
        List<String> differences = new ArrayList<>();
        members.forEach((name, declared) -> {
            Map<String, String> expected = hbase.members.getOrDefault(name, Map.of());
            if (!hbase.members.containsKey(name)) {
                differences.add(name + " is not in HBase");
            }
            Map<String, String> all = new TreeMap<>(complete.contains(name) ? expected : Map.of());
            all.putAll(declared);
            for (String member : all.keySet()) {
                String ours = declared.getOrDefault(member, "absent");
                String theirs = expected.getOrDefault(member, "absent");
                if (!ours.equals(theirs)) {
                    differences.add(name + "." + member + ": " + ours + "; HBase: " + theirs);
                }
            }
        });
        return differences;
    }

    private void reach(String name, Set<String> reached) {
        if (reached.add(name) && messages.containsKey(name)) {
            messages.get(name).getFieldList().forEach(field -> reach(field.getTypeName(), reached));
        }
    }

    private void addWithImports(FileDescriptor file) {
        add(file.toProto());
        file.getDependencies().forEach(this::addWithImports);
    }

    private void add(FileDescriptorProto file) {
        add("." + file.getPackage(), file.getMessageTypeList(), file.getEnumTypeList());
    }

    private void add(String scope, List<DescriptorProto> nested, List<EnumDescriptorProto> enums) {
        for (EnumDescriptorProto type : enums) {
            Map<String, String> values = new TreeMap<>();
            type.getValueList().forEach(value -> values.put(value.getName(), "= " + value.getNumber()));
            members.put(scope + "." + type.getName(), values);
        }
        for (DescriptorProto type : nested) {
            String name = scope + "." + type.getName();
            Map<String, String> fields = new TreeMap<>();
            type.getFieldList().forEach(field -> fields.put(field.getName(), describe(field)));
            members.put(name, fields);
            messages.put(name, type);
            add(name, type.getNestedTypeList(), type.getEnumTypeList());
        }
    }

    private static String describe(FieldDescriptorProto field) {
        boolean hasDefault = field.hasDefaultValue() && !field.getDefaultValue().matches("0|false|");
        return field.getLabel() + " " + field.getType() + field.getTypeName() + " = " + field.getNumber()
                + (hasDefault ? ", default " + field.getDefaultValue() : "")
                + (field.getOptions().getPacked() ? ", packed" : "");
    }
}
