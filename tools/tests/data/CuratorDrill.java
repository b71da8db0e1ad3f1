// A Curator client for the drill in `tools/tests/all/gateway/history/drill.rs`, which describes its output.
//
//     CuratorDrill SERVERS SESSION_MS WATCHED [LOCK]
//
// It runs until its input ends. Without LOCK, it never writes.

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryForever;
import org.apache.zookeeper.KeeperException;
import org.apache.zookeeper.Watcher;
import org.apache.zookeeper.ZooKeeper;
import org.apache.zookeeper.data.Stat;

public final class CuratorDrill {
    private static CuratorFramework client;
    private static int sessionMs;

    private interface Task {
        void run() throws Exception;
    }

    public static void main(String[] args) throws Exception {
        sessionMs = Integer.parseInt(args[1]);
        client = CuratorFrameworkFactory.newClient(args[0], sessionMs, sessionMs, new RetryForever(50));
        client.start();
        client.blockUntilConnected();
        repeat(() -> watch("data", args[2]));
        repeat(() -> watch("children", args[2]));
        if (args.length > 3) {
            repeat(() -> contend(args[3]));
        }
        System.in.readAllBytes();
        Runtime.getRuntime().halt(0);
    }

    /** Runs `task` again and again in a new thread. */
    private static void repeat(Task task) {
        new Thread(() -> {
            try {
                while (true) {
                    try {
                        task.run();
                    } catch (KeeperException lost) {
                        Thread.sleep(50);
                    }
                }
            } catch (Exception why) {
                System.out.println("{\"error\": \"" + why.toString().replace('"', '\'') + "\"}");
            }
        }).start();
    }

    /** Returns the handle of the current session. */
    private static ZooKeeper handle() throws Exception {
        return client.getZookeeperClient().getZooKeeper();
    }

    /** Reads `path` and waits for its next change. A reconnect is no reason to read: the watch must survive it. */
    private static void watch(String kind, String path) throws Exception {
        CountDownLatch fired = new CountDownLatch(1);
        Watcher watcher = event -> {
            if (event.getType() != Watcher.Event.EventType.None) {
                fired.countDown();
            }
        };
        ZooKeeper handle = handle();
        Stat stat = new Stat();
        if (kind.equals("data")) {
            handle.getData(path, watcher, stat);
        } else {
            handle.getChildren(path, watcher, stat);
        }
        int version = kind.equals("data") ? stat.getVersion() : stat.getCversion();
        System.out.println(
            "{\"saw\": \"" + kind + "\", \"version\": " + version + ", \"session\": " + handle.getSessionId() + "}");
        while (handle.getState().isAlive() && !fired.await(100, TimeUnit.MILLISECONDS)) {
            // The watch ends with its session.
        }
    }

    private static void contend(String path) throws Exception {
        ZooKeeper holder = handle();
        InterProcessMutex lock = new InterProcessMutex(client, path);
        lock.acquire();
        try {
            hold(holder);
        } finally {
            lock.release();
        }
        Thread.sleep(10);
    }

    /** Holds the lock for a random time, and reports the parts of it in which `holder` is connected. */
    private static void hold(ZooKeeper holder) throws Exception {
        ThreadLocalRandom random = ThreadLocalRandom.current();
        long until = System.nanoTime() + 1_000_000L * random.nextInt(random.nextInt(20) == 0 ? sessionMs * 3 / 2 : 50);
        long start = 0;
        long end = 0;
        while (true) {
            // The time is taken first, so that a pause of this process cannot lengthen a part.
            long now = System.nanoTime();
            boolean isAlive = holder.getState().isAlive();
            boolean isHeld = client.getZookeeperClient().isConnected() && holder.getState().isConnected();
            boolean isOver = now > until || !isAlive;
            if (isHeld) {
                start = start == 0 ? now : start;
                end = now;
            }
            if (start != 0 && (isOver || !isHeld)) {
                System.out.println("{\"start\": " + start + ", \"end\": " + end + "}");
                start = 0;
            }
            if (isOver) {
                return;
            }
            Thread.sleep(5);
        }
    }
}
