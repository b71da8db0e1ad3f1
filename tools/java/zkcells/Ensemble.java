package zkcells;

import java.io.Closeable;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.URLEncoder;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * An in-memory ZooKeeper server or ensemble with an empty tree: a child process that runs {@code zk test-server}.
 * It exits when this JVM does, at the latest.
 *
 * <p>Each method returns when its effect is complete, and throws {@link IllegalArgumentException} if the server
 * rejects an argument. Members are numbered from 1. All methods are thread-safe.
 *
 * <p>The binary is the file that the system property {@code zkcells.binary} names. Otherwise it is the binary in this
 * jar, if that was built for this platform, or else {@code zk} from {@code PATH}.
 */
public class Ensemble implements Closeable {
    /** Guards the processes of all instances, because one can take over the process of another. */
    static final Object LOCK = new Object();

    private final String connectString;
    private final String secureConnectString;
    /** Null while a {@link TestingServer} has not needed a process yet, or has lost it to another. */
    ServerProcess process;
    private boolean isClosed;

    /**
     * Starts the server.
     *
     * @param options options of {@code zk test-server}, such as {@code "--members=3"}
     * @throws UncheckedIOException with the server's error message, if it does not start
     */
    public Ensemble(String... options) {
        this(launchUnchecked(options), null);
    }

    /** Uses {@code process}. If it is null, {@link #launch} provides one later, at {@code address}. */
    Ensemble(ServerProcess process, String address) {
        this.process = process;
        connectString = process == null ? address : process.connectString;
        secureConnectString = process == null ? null : process.secureConnectString;
    }

    /** Returns the addresses of all members, such as {@code 127.0.0.1:41234,127.0.0.1:41236}. */
    public String getConnectString() {
        return connectString;
    }

    /** Returns the addresses for TLS, or null without {@code --secure-port}. */
    public String getSecureConnectString() {
        return secureConnectString;
    }

    /** Deletes all nodes, except the nodes from {@code --tree}, and puts the clock back. Sessions stay open. */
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

    /** Heals the partition of {@link #loseQuorum}. */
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
        post("lose-reply?" + (parameter("op", op) + parameter("path", path)).replaceFirst("^&", ""));
    }

    /** Replies ThrottledOp to the next matching request. The arguments are the same as for {@link #loseReply}. */
    public void throttleRequest(String op, String path) throws IOException {
        post("throttle-request?" + (parameter("op", op) + parameter("path", path)).replaceFirst("^&", ""));
    }

    /** Replies ThrottledOp to this share of all requests. */
    public void throttle(int percent) throws IOException {
        post("throttle?percent=" + percent);
    }

    /** Saves the tree and its zxid for {@link #restore}. */
    public void snapshot() throws IOException {
        post("snapshot");
    }

    /** Goes back to the last snapshot, and expires all sessions. */
    public void restore() throws IOException {
        post("restore");
    }

    /** Moves the clock: disconnected sessions, TTL nodes and containers expire. Connected sessions survive. */
    public void advance(Duration time) throws IOException {
        post("advance?ms=" + time.toMillis());
    }

    /**
     * Clears all faults: starts all members, restores the quorum, and cancels {@link #delay} and {@link #loseReply}.
     */
    public void heal() throws IOException {
        post("heal");
    }

    /** Returns the state of each member. */
    public List<Member> state() throws IOException {
        return members(request("GET", "state"));
    }

    static List<Member> members(String state) {
        List<Member> members = new ArrayList<>();
        // The innermost objects of the reply are the members. No value contains a brace or a quote.
        for (String member : find("(\\{[^{}]+})", state)) {
            members.add(new Member(member));
        }
        return members;
    }

    /** Stops the server process, and frees its ports. Its data is lost. */
    @Override
    public void close() throws IOException {
        synchronized (LOCK) {
            isClosed = true;
            if (process != null) {
                process.kill();
            }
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

    /** Returns whether there is a process that runs, even if all members are stopped. */
    boolean isOpen() {
        synchronized (LOCK) {
            return process != null && process.isAlive();
        }
    }

    /** Returns the process for an instance that has none. The caller holds {@link #LOCK}. */
    ServerProcess launch() throws IOException {
        throw new IllegalStateException("the server has no process");
    }

    private void post(String target) throws IOException {
        request("POST", target);
    }

    private String request(String method, String target) throws IOException {
        ServerProcess current;
        synchronized (LOCK) {
            if (process == null && !isClosed) {
                process = launch();
                // The members of a new process run, but this instance was stopped.
                if (!target.matches("start|restart|heal")) {
                    process.request("POST", "stop");
                }
            }
            if (!isOpen()) {
                throw new IllegalStateException("the server is closed; use stop() to start it again later");
            }
            current = process;
        }
        return current.request(method, target);
    }

    private static ServerProcess launchUnchecked(String[] options) {
        try {
            return new ServerProcess(Arrays.asList(options));
        } catch (IOException cause) {
            throw new UncheckedIOException(cause.getMessage(), cause);
        }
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
}
