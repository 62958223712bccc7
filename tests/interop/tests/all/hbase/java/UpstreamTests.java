// Runs HBase's own client tests against an endpoint.
//
// The tests start a cluster inside their process. This runner skips their constructors and class set-up, which do that,
// and gives them an HBaseTestingUtility that only has a connection.

import java.io.IOException;
import java.lang.reflect.Field;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.regex.Pattern;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hbase.HBaseTestingUtility;
import org.apache.hadoop.hbase.MiniHBaseCluster;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Admin;
import org.junit.Ignore;
import org.junit.Rule;
import org.junit.Test;
import org.junit.rules.TestRule;
import org.junit.runner.Description;
import org.junit.runners.model.Statement;
import sun.misc.Unsafe;

/** Arguments: the endpoint, the file of exclusions, and optionally a regular expression for "Class.method". */
final class UpstreamTests {
    private static final List<String> CLASSES = List.of(
            "TestCheckAndMutate", "TestIncrementsFromClientSide", "TestAppendFromClientSide",
            "TestScannersFromClientSide", "TestFromClientSide", "TestFromClientSide4", "TestFromClientSide5");
    private static final int TESTS = 152;
    private static final int PASSED_MIN = 120;
    private static final long TIMEOUT_SECONDS = Long.getLong("timeout", 120);

    private static final class RemoteCluster extends HBaseTestingUtility {
        RemoteCluster(Configuration configuration) {
            super(configuration);
        }

        @Override
        public MiniHBaseCluster getMiniHBaseCluster() {
            throw new UnsupportedOperationException("the test needs a cluster inside its own process");
        }

        @Override
        public void flush() {}

        @Override
        public void flush(TableName table) {}

        @Override
        public void compact(boolean major) {}

        @Override
        public void compact(TableName table, boolean major) {}

        @Override
        public void waitUntilAllRegionsAssigned(TableName table, long timeout) {}
    }

    public static void main(String[] arguments) {
        Check.main(() -> run(arguments[0], exclusions(arguments[1]), arguments.length > 2 ? arguments[2] : ""));
    }

    private static void run(String endpoint, Map<String, String> exclusions, String selection) throws Exception {
        int passed = 0;
        int excluded = 0;
        List<String> failed = new ArrayList<>();
        for (String simpleName : CLASSES) {
            Class<?> type = Class.forName("org.apache.hadoop.hbase.client." + simpleName);
            RemoteCluster cluster = new RemoteCluster(Check.configuration(endpoint));
            if (simpleName.equals("TestScannersFromClientSide")) {
                // As its constructor does.
                cluster.getConfiguration().setLong("hbase.client.scanner.max.result.size", 10 << 20);
            }
            inject(type, cluster);
            for (Method method : tests(type)) {
                String name = simpleName + "." + method.getName();
                boolean isExcluded = exclusions.remove(name) != null;
                if (!Pattern.compile(selection).matcher(name).find()) {
                    continue;
                } else if (isExcluded && !name.equals(selection)) {
                    excluded++;
                } else if (passes(type, method, name)) {
                    passed++;
                } else {
                    failed.add(name);
                }
                dropTables(cluster.getAdmin(), method);
            }
        }
        Check.say(passed + " passed, " + failed.size() + " failed, " + excluded + " excluded");
        Check.that(failed.isEmpty(), "failed: " + failed);
        Check.that(exclusions.isEmpty(), "excluded, but not a test: " + exclusions.keySet());
        Check.that(passed >= (selection.isEmpty() ? PASSED_MIN : 1), "too few tests passed");
        Check.that(!selection.isEmpty() || passed + excluded == TESTS, "there should be " + TESTS + " tests");
    }

    /** A line that is not indented is a reason. The indented lines below it name the tests. */
    private static Map<String, String> exclusions(String path) throws IOException {
        Map<String, String> reasons = new HashMap<>();
        String reason = "";
        for (String line : Files.readAllLines(Path.of(path))) {
            if (line.startsWith(" ")) {
                Check.that(!reason.isEmpty(), "no reason for " + line);
                reasons.put(line.strip(), reason);
            } else {
                reason = line.startsWith("#") ? "" : line;
            }
        }
        return reasons;
    }

    private static List<Method> tests(Class<?> type) {
        return Arrays.stream(type.getMethods())
                .filter(method -> method.isAnnotationPresent(Test.class) && !method.isAnnotationPresent(Ignore.class))
                .sorted(Comparator.comparing(Method::getName))
                .toList();
    }

    private static boolean passes(Class<?> type, Method method, String name) throws Exception {
        Statement statement = statement(type, method);
        FutureTask<Throwable> task = new FutureTask<>(() -> {
            try {
                statement.evaluate();
                return null;
            } catch (Throwable failure) {
                return failure;
            }
        });
        Thread thread = new Thread(task, name);
        long start = System.nanoTime();
        thread.start();
        Throwable failure;
        try {
            failure = task.get(TIMEOUT_SECONDS, TimeUnit.SECONDS);
        } catch (TimeoutException | ExecutionException timeout) {
            failure = timeout;
            failure.setStackTrace(thread.getStackTrace());
            task.cancel(true);
        }
        long millis = TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - start);
        System.err.printf("%s %s, %d ms%n", failure == null ? "ok" : "FAILED", name, millis);
        if (failure != null) {
            failure.printStackTrace();
            Check.say("FAILED " + name + ": " + failure.toString().lines().findFirst().orElse(""));
        }
        return failure == null;
    }

    private static Statement statement(Class<?> type, Method method) throws Exception {
        Object instance = unsafe().allocateInstance(type);
        Class<? extends Throwable> expected = method.getAnnotation(Test.class).expected();
        Statement statement = new Statement() {
            @Override
            public void evaluate() throws Throwable {
                try {
                    method.invoke(instance);
                } catch (InvocationTargetException failure) {
                    if (expected.isInstance(failure.getCause())) {
                        return;
                    }
                    throw failure.getCause();
                }
                Check.that(expected == Test.None.class, "expected " + expected.getName());
            }
        };
        // Without a constructor, the fields are null. The rules name the test's table.
        for (Field field : type.getDeclaredFields()) {
            field.setAccessible(true);
            if (field.isAnnotationPresent(Rule.class)) {
                TestRule rule = (TestRule) field.getType().getConstructor().newInstance();
                field.set(instance, rule);
                statement = rule.apply(statement, Description.createTestDescription(type, method.getName()));
            } else if (field.getType() == org.slf4j.Logger.class && field.get(instance) == null) {
                field.set(instance, org.slf4j.LoggerFactory.getLogger(type));
            }
        }
        return statement;
    }

    /** Sets TEST_UTIL, which is final in some classes. */
    private static void inject(Class<?> type, RemoteCluster cluster) throws Exception {
        Class<?> owner = type.getSuperclass() == Object.class ? type : type.getSuperclass();
        Field field = owner.getDeclaredField("TEST_UTIL");
        unsafe().putObjectVolatile(unsafe().staticFieldBase(field), unsafe().staticFieldOffset(field), cluster);
    }

    /** Tests of different classes have the same names, and name their tables after themselves. */
    private static void dropTables(Admin admin, Method method) throws IOException {
        for (TableName table : admin.listTableNames()) {
            if (table.getQualifierAsString().startsWith(method.getName())) {
                if (admin.isTableEnabled(table)) {
                    admin.disableTable(table);
                }
                admin.deleteTable(table);
            }
        }
    }

    private static Unsafe unsafe() throws ReflectiveOperationException {
        Field field = Unsafe.class.getDeclaredField("theUnsafe");
        field.setAccessible(true);
        return (Unsafe) field.get(null);
    }
}
