// Lock recipes of Curator for comparisons.
//
//     CuratorLocks SERVERS [SESSION_MS]
//
// Commands are lines of words, and replies are lines of JSON:
//
//     version · cycles PATH N · handover PATH CLIENTS N · exists PATH ·
//     meet PATH PARTIES · set|unset|wait PATH · contend PATH N FILE [lock|latch|read|write] [PATTERN…] ·
//     hold PATH [lock|latch|read|write] [PATTERN…] · permit PATH LIMIT · permits PATH LIMIT N HOLD_MS
//
// `kazoo_locks.py` describes the commands. Curator's own order of
// children counts every child of the directory, so a PATTERN needs another order. `latch`, which is a
// LeaderLatch, `read` and `write` accept no PATTERN. `install` compiles this file, and prints how to
// start it.

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.barriers.DistributedBarrier;
import org.apache.curator.framework.recipes.barriers.DistributedDoubleBarrier;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.locks.InterProcessLock;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.framework.recipes.locks.Lease;
import org.apache.curator.framework.recipes.locks.StandardLockInternalsDriver;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.apache.zookeeper.KeeperException;
import org.apache.zookeeper.ZooKeeper;

public final class CuratorLocks {
    /** The time limit for a command. */
    private static final long PATIENCE_S = 300;
    private static final String NAME = "curator-" + ProcessHandle.current().pid();

    private static final BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
    private static final List<CuratorFramework> clients = new ArrayList<>();
    private static String servers;
    private static int sessionMs = 30000;

    /** Threads that cannot be stopped are still running. */
    private static final class Stuck extends Exception {
        private static final long serialVersionUID = 1;

        Stuck(String why) {
            super(why);
        }
    }

    private interface Task {
        void run() throws Exception;
    }

    public static void main(String[] args) throws Exception {
        servers = args[0];
        if (args.length > 1) {
            sessionMs = Integer.parseInt(args[1]);
        }
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.trim().split("\\s+");
            if (words[0].isEmpty()) {
                continue;
            }
            try {
                respond(words[0], run(words[0], Arrays.copyOfRange(words, 1, words.length)));
            } catch (Exception why) {
                respond(words[0], new Object[] {"error", why.getClass().getSimpleName() + ": " + why.getMessage()});
                if (why instanceof Stuck) {
                    Runtime.getRuntime().halt(1);
                }
            }
        }
        for (CuratorFramework client : clients) {
            client.close();
        }
    }

    private static Object[] run(String name, String[] args) throws Exception {
        switch (name) {
            case "version":
                return version();
            case "exists":
                return exists(args[0]);
            case "cycles":
                return cycles(args[0], Integer.parseInt(args[1]));
            case "handover":
                return handover(args[0], Integer.parseInt(args[1]), Integer.parseInt(args[2]));
            case "meet":
                return meet(args[0], Integer.parseInt(args[1]));
            case "set":
                return timed(new DistributedBarrier(sessions(1).get(0), args[0])::setBarrier);
            case "unset":
                return timed(new DistributedBarrier(sessions(1).get(0), args[0])::removeBarrier);
            case "wait":
                return timed(new DistributedBarrier(sessions(1).get(0), args[0])::waitOnBarrier);
            case "contend":
                return contend(args[0], Integer.parseInt(args[1]), Path.of(args[2]), kind(args, 3), patterns(args, 4));
            case "hold":
                return hold(args[0], kind(args, 1), patterns(args, 2));
            case "permit":
                return permit(args[0], Integer.parseInt(args[1]));
            case "permits":
                return permits(args[0], Integer.parseInt(args[1]), Integer.parseInt(args[2]), Integer.parseInt(args[3]));
            case "round-trips":
                return CuratorRoundTrips.run(servers, args[0], args[1]);
            case "fleet":
                return CuratorFleet.run(args[0], args[1], Integer.parseInt(args[2]), Long.parseLong(args[3]));
            default:
                return CuratorQueues.run(sessions(1).get(0), name, args);
        }
    }

    private static Object[] version() throws IOException {
        String where = "/META-INF/maven/org.apache.curator/curator-recipes/pom.properties";
        Properties properties = new Properties();
        try (InputStream found = InterProcessMutex.class.getResourceAsStream(where)) {
            if (found != null) {
                properties.load(found);
            }
        }
        return new Object[] {"library", "curator", "version", properties.getProperty("version", "unknown")};
    }

    /** Uses ZooKeeper's own client, without Curator's retries. */
    private static Object[] exists(String path) throws Exception {
        while (true) {
            ZooKeeper client = sessions(1).get(0).getZookeeperClient().getZooKeeper();
            try {
                client.exists(path, false);
                return new Object[] {"session", client.getSessionId()};
            } catch (KeeperException.ConnectionLossException | KeeperException.SessionExpiredException lost) {
                Thread.sleep(10);
            }
        }
    }

    private static Object[] cycles(String path, int count) throws Exception {
        InterProcessMutex lock = new InterProcessMutex(sessions(1).get(0), path);
        long start = System.nanoTime();
        for (int n = 0; n < count; n++) {
            lock.acquire();
            lock.release();
        }
        double seconds = seconds(start);
        return new Object[] {"seconds", seconds, "per_second", count / seconds};
    }

    private static Object[] permit(String path, int limit) throws Exception {
        Lease lease = new InterProcessSemaphoreV2(sessions(1).get(0), path, limit).acquire();
        event("permit", "acquired");
        lease.close();
        return new Object[] {};
    }

    private static Object[] permits(String path, int limit, int count, int holdMs) throws Exception {
        InterProcessSemaphoreV2 semaphore = new InterProcessSemaphoreV2(sessions(1).get(0), path, limit);
        StringBuilder holds = new StringBuilder();
        long start = System.nanoTime();
        for (int n = 0; n < count; n++) {
            Lease lease = semaphore.acquire();
            if (holdMs > 0) {
                holds.append(System.nanoTime()).append(' ');
                Thread.sleep(holdMs);
                holds.append(System.nanoTime()).append(' ');
            }
            lease.close();
        }
        return new Object[] {"per_second", count / seconds(start), "holds", holds};
    }

    private static Object[] handover(String path, int members, int count) throws Exception {
        // Both are protected by the lock, which also makes writes visible to other threads.
        List<Long> took = Collections.synchronizedList(new ArrayList<>(count));
        AtomicLong released = new AtomicLong();
        List<Task> tasks = new ArrayList<>();
        for (CuratorFramework client : sessions(members)) {
            InterProcessMutex lock = new InterProcessMutex(client, path);
            tasks.add(() -> {
                boolean over = false;
                while (!over) {
                    lock.acquire();
                    long now = System.nanoTime();
                    over = took.size() >= count;
                    if (!over && released.get() != 0) {
                        took.add(now - released.get());
                    }
                    released.set(System.nanoTime());
                    lock.release();
                }
            });
        }
        together(tasks);
        Collections.sort(took);
        return new Object[] {"p50_us", us(took.get(took.size() / 2))};
    }

    private static Object[] meet(String path, int parties) throws Exception {
        DistributedDoubleBarrier barrier = new DistributedDoubleBarrier(sessions(1).get(0), path, parties);
        long start = System.nanoTime();
        barrier.enter();
        event("meet", "entered", "enter_us", us(System.nanoTime() - start));
        long leave = System.nanoTime();
        barrier.leave();
        return new Object[] {"leave_us", us(System.nanoTime() - leave)};
    }

    private static Object[] timed(Task call) throws Exception {
        long start = System.nanoTime();
        call.run();
        return new Object[] {"seconds", seconds(start)};
    }

    private static Object[] contend(String path, int count, Path file, String kind, List<String> patterns)
            throws Exception {
        InterProcessLock lock = recipe(path, kind, patterns);
        Path logFile = Path.of(file + ".log");
        long longest = 0;
        int changed = 0;
        event("contend", "ready", "client", NAME);
        long start = System.nanoTime();
        for (int n = 0; n < count; n++) {
            long asked = System.nanoTime();
            lock.acquire();
            long held = System.nanoTime();
            longest = Math.max(longest, held - asked);
            try {
                long value = numberIn(file);
                TimeUnit.NANOSECONDS.sleep(ThreadLocalRandom.current().nextInt(1_000_000));
                if (kind.equals("read")) {
                    changed += numberIn(file) == value ? 0 : 1;
                } else {
                    value++;
                    Files.writeString(file, value + "\n");
                }
                // On Linux nanoTime is CLOCK_MONOTONIC, so it can be compared with the times of other
                // processes.
                String line = json("client", NAME, "kind", kind, "start", held, "end", System.nanoTime(), "value", value);
                Files.writeString(logFile, line + "\n", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
            } finally {
                lock.release();
            }
        }
        return new Object[] {"seconds", seconds(start), "max_wait_us", us(longest), "changed", changed};
    }

    private static Object[] hold(String path, String kind, List<String> patterns) throws Exception {
        InterProcessLock lock = recipe(path, kind, patterns);
        long asked = System.nanoTime();
        lock.acquire();
        long held = System.nanoTime();
        event("hold", "acquired", "node", nodeOf(path), "wait_us", us(held - asked));
        long heldFor = System.nanoTime() - held;
        lock.release();
        return new Object[] {"held_us", us(heldFor)};
    }

    /** The last child of `path` that belongs to this session. Recipes do not return the name of their node. */
    private static String nodeOf(String path) throws Exception {
        CuratorFramework client = sessions(1).get(0);
        long session = client.getZookeeperClient().getZooKeeper().getSessionId();
        for (String child : client.getChildren().forPath(path)) {
            var stat = client.checkExists().forPath(path + "/" + child);
            if (stat != null && stat.getEphemeralOwner() == session) {
                return child;
            }
        }
        return "";
    }

    private static InterProcessLock recipe(String path, String kind, List<String> patterns) throws Exception {
        CuratorFramework client = sessions(1).get(0);
        if (kind.equals("lock")) {
            return patterns.isEmpty()
                ? new InterProcessMutex(client, path)
                : new InterProcessMutex(client, path, new ForeignNames(patterns));
        }
        if (!patterns.isEmpty()) {
            throw new IllegalArgumentException("the read-write lock of this library accepts no patterns");
        }
        if (kind.equals("latch")) {
            return new Latch(client, path);
        }
        InterProcessReadWriteLock both = new InterProcessReadWriteLock(client, path);
        return kind.equals("write") ? both.writeLock() : both.readLock();
    }

    /** A LeaderLatch as a lock. The leader holds it. */
    private static final class Latch implements InterProcessLock {
        private final CuratorFramework client;
        private final String path;
        private LeaderLatch latch;

        Latch(CuratorFramework client, String path) {
            this.client = client;
            this.path = path;
        }

        @Override
        public void acquire() throws Exception {
            acquire(PATIENCE_S, TimeUnit.SECONDS);
        }

        @Override
        public boolean acquire(long time, TimeUnit unit) throws Exception {
            latch = new LeaderLatch(client, path, NAME);
            latch.start();
            if (!latch.await(time, unit)) {
                throw new Stuck("not the leader after " + unit.toSeconds(time) + " s");
            }
            return true;
        }

        @Override
        public void release() throws Exception {
            latch.close();
        }

        @Override
        public boolean isAcquiredInThisProcess() {
            return latch != null && latch.hasLeadership();
        }
    }

    /** Orders by the number after any of the given names or Curator's own; children without one come last. */
    private static final class ForeignNames extends StandardLockInternalsDriver {
        private final List<String> names;

        ForeignNames(List<String> names) {
            this.names = names;
        }

        @Override
        public String fixForSorting(String child, String lockName) {
            StringBuilder any = new StringBuilder(Pattern.quote(lockName));
            names.forEach(name -> any.append('|').append(Pattern.quote(name)));
            Matcher matcher = Pattern.compile("(?:" + any + ")(\\d{10})$").matcher(child);
            return matcher.find() ? matcher.group(1) : "~" + child;
        }
    }

    /** Returns the requested number of this process's clients. Missing clients connect concurrently. */
    static List<CuratorFramework> sessions(int count) throws Exception {
        List<CuratorFramework> started = new ArrayList<>();
        while (clients.size() < count) {
            CuratorFramework client =
                CuratorFrameworkFactory.newClient(servers, sessionMs, 15000, new ExponentialBackoffRetry(50, 10));
            client.start();
            started.add(client);
            clients.add(client);
        }
        for (CuratorFramework client : started) {
            if (!client.blockUntilConnected(30, TimeUnit.SECONDS)) {
                throw new Stuck("no session at " + servers + " after 30 s");
            }
        }
        return clients.subList(0, count);
    }

    /** Runs each task in its own thread, all starting together. */
    private static void together(List<Task> tasks) throws Exception {
        CountDownLatch gate = new CountDownLatch(1);
        LinkedBlockingQueue<String> done = new LinkedBlockingQueue<>();
        for (Task task : tasks) {
            Thread thread = new Thread(() -> {
                try {
                    gate.await();
                    task.run();
                    done.add("");
                } catch (Exception why) {
                    done.add(why.getClass().getSimpleName() + ": " + why.getMessage());
                }
            });
            thread.setDaemon(true);
            thread.start();
        }
        long start = System.nanoTime();
        gate.countDown();
        for (int n = 0; n < tasks.size(); n++) {
            long left = TimeUnit.SECONDS.toNanos(PATIENCE_S) - (System.nanoTime() - start);
            String failure = done.poll(left, TimeUnit.NANOSECONDS);
            if (failure == null) {
                throw new Stuck("not done after " + PATIENCE_S + " s");
            }
            if (!failure.isEmpty()) {
                // The other threads may wait for this one forever.
                throw new Stuck(failure);
            }
        }
    }

    private static String kind(String[] args, int at) {
        String kind = args.length > at ? args[at] : "lock";
        if (!List.of("lock", "latch", "read", "write").contains(kind)) {
            throw new IllegalArgumentException("'" + kind + "' is not lock, latch, read or write");
        }
        return kind;
    }

    private static List<String> patterns(String[] args, int from) {
        return args.length > from ? List.of(Arrays.copyOfRange(args, from, args.length)) : List.of();
    }

    private static long numberIn(Path file) throws IOException {
        String text = Files.readString(file).trim();
        return text.isEmpty() ? 0 : Long.parseLong(text);
    }

    private static double seconds(long start) {
        return (System.nanoTime() - start) / 1e9;
    }

    private static double us(double ns) {
        return Math.round(ns / 100) / 10.0;
    }

    private static void respond(String did, Object[] rest) {
        List<Object> pairs = new ArrayList<>(List.of("did", did));
        pairs.addAll(Arrays.asList(rest));
        System.out.println(json(pairs.toArray()));
        System.out.flush();
    }

    static void event(String did, String name, Object... more) throws IOException {
        List<Object> pairs = new ArrayList<>(List.of("event", name));
        pairs.addAll(Arrays.asList(more));
        respond(did, pairs.toArray());
        input.readLine();
    }

    private static String json(Object... pairs) {
        StringBuilder text = new StringBuilder("{");
        for (int n = 0; n < pairs.length; n += 2) {
            text.append(n > 0 ? ", " : "").append(quoted(pairs[n])).append(": ");
            text.append(pairs[n + 1] instanceof Number ? pairs[n + 1].toString() : quoted(pairs[n + 1]));
        }
        return text.append('}').toString();
    }

    private static String quoted(Object value) {
        StringBuilder text = new StringBuilder("\"");
        for (char c : String.valueOf(value).toCharArray()) {
            if (c == '"' || c == '\\') {
                text.append('\\').append(c);
            } else if (c < ' ') {
                text.append(String.format("\\u%04x", (int) c));
            } else {
                text.append(c);
            }
        }
        return text.append('"').toString();
    }
}
