package zkcells;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.Closeable;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.net.HttpURLConnection;
import java.net.Proxy;
import java.net.URI;
import java.net.URLEncoder;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * An in-memory ZooKeeper server or ensemble with an empty tree: a child process that runs {@code zk serve --memory}.
 * It exits when this JVM does, at the latest.
 *
 * <p>Each method returns when its effect is complete, and throws {@link IllegalArgumentException} if the server
 * rejects an argument. Members are numbered from 1. All methods are thread-safe.
 *
 * <p>The binary is the file that the system property {@code zkcells.binary} names. Otherwise it is the binary in this
 * jar, if that was built for this platform, or else {@code zk} from {@code PATH}.
 */
public class Ensemble implements Closeable {
    private static final int TIMEOUT_MILLIS = 60_000;
    private static String unpacked;

    private final Process process;
    private final String connectString;
    private final String control;
    private final String secureConnectString;

    /**
     * Starts the server.
     *
     * @param options options of {@code zk serve --memory}, such as {@code "--members=3"}
     * @throws UncheckedIOException with the server's error message, if it does not start
     */
    public Ensemble(String... options) {
        try {
            List<String> command = new ArrayList<>(
                    Arrays.asList(binary(), "serve", "--memory", "--control=127.0.0.1:0", "--exit-with-parent"));
            if (!has(options, "--port")) {
                command.add("--port=0");
            }
            command.addAll(Arrays.asList(options));
            process = new ProcessBuilder(command).start();
            BufferedReader output = reader(process.getInputStream());
            connectString = nextAddress(output);
            control = nextAddress(output);
            secureConnectString = has(options, "--secure-port") ? nextAddress(output) : null;
        } catch (IOException cause) {
            throw new UncheckedIOException("cannot start zk serve: " + cause.getMessage(), cause);
        }
        // Build tools capture System.err, but not the standard error of a child process.
        Thread log = new Thread(this::copyLog, "zkcells-log");
        log.setDaemon(true);
        log.start();
    }

    /** Takes over the process of {@code other}. */
    Ensemble(Ensemble other) {
        process = other.process;
        connectString = other.connectString;
        control = other.control;
        secureConnectString = other.secureConnectString;
    }

    /** Returns the addresses of all members, such as {@code 127.0.0.1:41234,127.0.0.1:41236}. */
    public String getConnectString() {
        return connectString;
    }

    /** Returns the addresses for TLS, or null without {@code --secure-port}. */
    public String getSecureConnectString() {
        return secureConnectString;
    }

    /** Deletes all nodes, except the nodes from {@code --tree}. Sessions stay open. */
    public void reset() throws IOException {
        post("reset");
    }

    /** Expires all sessions, as if they had timed out. */
    public void expire() throws IOException {
        post("expire");
    }

    /** Expires a session, as if it had timed out. */
    public void expire(long session) throws IOException {
        post("expire?session=" + Long.toHexString(session));
    }

    /** Closes all connections. Clients can reconnect at once, and keep their sessions. */
    public void drop() throws IOException {
        post("drop");
    }

    /** Closes the connection of a session. */
    public void drop(long session) throws IOException {
        post("drop?session=" + Long.toHexString(session));
    }

    /** Delays each reply from now on. */
    public void delay(Duration delay) throws IOException {
        post("delay?ms=" + delay.toMillis());
    }

    /** Stops all members. Nodes and sessions survive. */
    public void stop() throws IOException {
        post("stop");
    }

    /** Stops a member. The quorum is lost while no majority runs. */
    public void stop(int member) throws IOException {
        post("stop?member=" + member);
    }

    /** Starts all stopped members on the same ports. */
    public void start() throws IOException {
        post("start");
    }

    /** Starts a stopped member on the same port. */
    public void start(int member) throws IOException {
        post("start?member=" + member);
    }

    /** Stops all members that run, and starts all. */
    public void restart() throws IOException {
        post("restart");
    }

    /** Stops a member if it runs, and starts it. */
    public void restart(int member) throws IOException {
        post("restart?member=" + member);
    }

    /** Partitions all members from each other. With {@code --read-only-mode}, they serve read-only clients. */
    public void loseQuorum() throws IOException {
        post("lose-quorum");
    }

    /** Ends the partition of {@link #loseQuorum}. */
    public void restoreQuorum() throws IOException {
        post("restore-quorum");
    }

    /**
     * Executes the next matching request, and closes its connection before the reply.
     *
     * @param op a name such as {@code create} or {@code setData}, or null for any
     * @param path a prefix, or null for any
     */
    public void loseReply(String op, String path) throws IOException {
        post("lose-reply?" + parameter("op", op) + parameter("path", path));
    }

    /** Moves the clock: disconnected sessions, TTL nodes and containers expire. Connected sessions survive. */
    public void advance(Duration time) throws IOException {
        post("advance?ms=" + time.toMillis());
    }

    /** Ends all faults: starts all members, restores the quorum, and cancels {@link #delay} and {@link #loseReply}. */
    public void heal() throws IOException {
        post("heal");
    }

    /** Returns the state of each member. */
    public List<Member> state() throws IOException {
        List<Member> members = new ArrayList<>();
        // The innermost objects of the reply are the members. No value contains a brace or a quote.
        for (String member : find("(\\{[^{}]+})", request("GET", "state"))) {
            members.add(new Member(member));
        }
        return members;
    }

    /** Ends the server process, and frees its ports. Its data is lost. */
    @Override
    public void close() throws IOException {
        try {
            process.destroyForcibly().waitFor();
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
        }
    }

    /** The state of one server of the ensemble. */
    public static final class Member {
        /** Its number, from 1. */
        public final int id;
        /** Its host and port. */
        public final String address;
        /** One of standalone, leader, follower, read-only, looking and stopped. */
        public final String mode;
        /** The sessions that are connected to it. */
        public final List<Long> sessions = new ArrayList<>();

        private Member(String json) {
            id = Integer.parseInt(find("\"id\":\\s*(\\d+)", json).get(0));
            address = find("\"address\":\\s*\"(.*?)\"", json).get(0);
            mode = find("\"mode\":\\s*\"(.*?)\"", json).get(0);
            find("\"0x(\\w+)\"", json).forEach(digits -> sessions.add(Long.parseUnsignedLong(digits, 16)));
        }

        @Override
        public String toString() {
            return "member " + id + " at " + address + ": " + mode;
        }
    }

    /** Returns the client port of a member. */
    int port(int member) {
        String address = connectString.split(",")[member - 1];
        return Integer.parseInt(address.substring(address.lastIndexOf(':') + 1));
    }

    /** Returns whether the process runs, even if all members are stopped. */
    boolean isOpen() {
        return process.isAlive();
    }

    private void post(String target) throws IOException {
        request("POST", target);
    }

    private String request(String method, String target) throws IOException {
        if (!isOpen()) {
            throw new IllegalStateException("the server is closed; use stop() to start it again later");
        }
        URI uri = URI.create("http://" + control + "/" + target);
        HttpURLConnection http = (HttpURLConnection) uri.toURL().openConnection(Proxy.NO_PROXY);
        try {
            http.setRequestMethod(method);
            http.setConnectTimeout(TIMEOUT_MILLIS);
            http.setReadTimeout(TIMEOUT_MILLIS);
            if (http.getResponseCode() == HttpURLConnection.HTTP_BAD_REQUEST) {
                throw new IllegalArgumentException(text(http.getErrorStream()));
            }
            return text(http.getInputStream());
        } finally {
            http.disconnect();
        }
    }

    private String nextAddress(BufferedReader output) throws IOException {
        String line = output.readLine();
        if (line == null) {
            throw new IOException(text(process.getErrorStream()));
        }
        return line.substring(line.lastIndexOf(' ') + 1);
    }

    private void copyLog() {
        try {
            reader(process.getErrorStream()).lines().forEach(System.err::println);
        } catch (UncheckedIOException closed) {
            // close() also closes this stream.
        }
    }

    private static synchronized String binary() throws IOException {
        String configured = System.getProperty("zkcells.binary");
        if (configured != null) {
            return configured;
        }
        if (unpacked == null) {
            String platform = System.getProperty("os.name") + "-" + System.getProperty("os.arch");
            try (InputStream packaged = Ensemble.class.getResourceAsStream("bin/" + platform + "/zk")) {
                if (packaged == null) {
                    return "zk";
                }
                // Only the owner can write to this directory.
                Path directory = Files.createTempDirectory("zkcells");
                Path file = directory.resolve("zk");
                directory.toFile().deleteOnExit();
                file.toFile().deleteOnExit();
                Files.copy(packaged, file);
                file.toFile().setExecutable(true);
                unpacked = file.toString();
            }
        }
        return unpacked;
    }

    private static boolean has(String[] options, String name) {
        return Arrays.stream(options).anyMatch(option -> option.split("=", 2)[0].equals(name));
    }

    private static String parameter(String name, String value) throws IOException {
        return value == null ? "" : "&" + name + "=" + URLEncoder.encode(value, "UTF-8");
    }

    /** Returns the first group of each match. */
    private static List<String> find(String pattern, String text) {
        List<String> found = new ArrayList<>();
        for (Matcher matcher = Pattern.compile(pattern).matcher(text); matcher.find(); ) {
            found.add(matcher.group(1));
        }
        return found;
    }

    private static BufferedReader reader(InputStream stream) {
        return new BufferedReader(new InputStreamReader(stream, UTF_8));
    }

    private static String text(InputStream stream) throws IOException {
        try (BufferedReader lines = reader(stream)) {
            return lines.lines().collect(Collectors.joining("\n"));
        }
    }
}
