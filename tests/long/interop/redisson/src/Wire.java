import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.stream.Collectors;
import org.yaml.snakeyaml.Yaml;

/**
 * The line protocol of tests/long/interop/peers/wire.mjs. A line in: {id, op, args}; a line out: {id, at, result} or {id, at, error}.
 * `at` is the clock of Linux that Python calls time.monotonic(), in seconds, when the operation ended. The end of
 * standard input ends the process.
 *
 * <p>Redisson's locks belong to threads. Operations with the same argument `thread` run one after the other in one
 * thread, which is kept; each operation without it runs in any other thread. So none of them blocks the reader.
 */
final class Wire {
    /** An operation: what it returns is the result. */
    interface Operation {
        Object run(Arguments args) throws Exception;
    }

    /** The arguments of an operation by name. */
    static final class Arguments {
        private final Map<?, ?> given;

        Arguments(Map<?, ?> given) {
            this.given = given;
        }

        boolean has(String name) {
            return given.get(name) != null;
        }

        String text(String name) {
            return (String) argument(name);
        }

        long number(String name) {
            return ((Number) argument(name)).longValue();
        }

        long number(String name, long otherwise) {
            return has(name) ? number(name) : otherwise;
        }

        int count(String name) {
            return Math.toIntExact(number(name, 1));
        }

        private Object argument(String name) {
            if (!has(name)) throw new IllegalArgumentException("the argument " + name + " is missing");
            return given.get(name);
        }
    }

    private final Map<String, Operation> operations;
    private final Map<String, ExecutorService> threads = new HashMap<>();
    private final ExecutorService anyThread = Executors.newCachedThreadPool();
    private final PrintStream out =
            new PrintStream(new FileOutputStream(FileDescriptor.out), true, StandardCharsets.UTF_8);

    Wire(Map<String, Operation> operations) {
        this.operations = operations;
        System.setOut(System.err); // standard output is the protocol's alone
    }

    /** Answer requests until standard input ends. */
    void serve() throws IOException {
        BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = in.readLine(); line != null; line = in.readLine()) {
            Map<?, ?> request = new Yaml().load(line); // JSON is YAML, and Redisson brings a reader of that
            Arguments args = new Arguments((Map<?, ?>) request.get("args"));
            ExecutorService thread = args.has("thread")
                    ? threads.computeIfAbsent(args.text("thread"), name -> Executors.newSingleThreadExecutor())
                    : anyThread;
            thread.execute(() -> answer(request.get("id"), (String) request.get("op"), args));
        }
        Runtime.getRuntime().halt(0); // like a crash: whoever waits or holds a lock does not delay it
    }

    private void answer(Object id, String op, Arguments args) {
        String said;
        try {
            Operation operation = operations.get(op);
            if (operation == null) throw new IllegalArgumentException("no such operation: " + op);
            said = "\"result\": " + json(operation.run(args));
        } catch (Throwable error) {
            said = "\"error\": " + json(Map.of(
                    "name", error.getClass().getSimpleName(),
                    "message", String.valueOf(error.getMessage()),
                    "causes", List.of()));
        }
        out.println("{\"id\": " + id + ", \"at\": " + System.nanoTime() / 1e9 + ", " + said + "}");
    }

    private static String json(Object value) {
        if (value == null || value instanceof Number || value instanceof Boolean) return String.valueOf(value);
        if (value instanceof List<?> list) {
            return list.stream().map(Wire::json).collect(Collectors.joining(", ", "[", "]"));
        }
        if (value instanceof Map<?, ?> map) {
            return map.entrySet().stream()
                    .map(entry -> json(entry.getKey()) + ": " + json(entry.getValue()))
                    .collect(Collectors.joining(", ", "{", "}"));
        }
        return value.toString().chars()
                .mapToObj(unit -> unit < ' ' || unit == '"' || unit == '\\' || unit > '~'
                        ? String.format("\\u%04x", unit)
                        : String.valueOf((char) unit))
                .collect(Collectors.joining("", "\"", "\""));
    }
}
