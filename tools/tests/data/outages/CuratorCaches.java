// A Curator client with caches, for `clients.py`.
//
//     CuratorCaches SERVERS SESSION_MS
//
// It runs until its input ends. Each input line starts a cache or a write on a path, such as `NodeCache /a` or
// `create /a`. It prints `state STATE` at each change of the connection state, `error NAME CLASS` if a command fails,
// and `cache NAME NUMBER` when a cache shows another change. Change N sets the node's data to N, and creates child N.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.function.IntSupplier;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.cache.ChildData;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.cache.NodeCache;
import org.apache.curator.framework.recipes.cache.PathChildrenCache;
import org.apache.curator.framework.recipes.cache.TreeCache;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.nodes.PersistentNode;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.apache.zookeeper.CreateMode;

@SuppressWarnings("deprecation")
public final class CuratorCaches {
    private static CuratorFramework client;

    public static void main(String[] args) throws Exception {
        int sessionMs = Integer.parseInt(args[1]);
        // The retry policy of Curator's own examples. It gives up during a long outage.
        client = CuratorFrameworkFactory.newClient(args[0], sessionMs, sessionMs, new ExponentialBackoffRetry(1000, 3));
        client.getConnectionStateListenable().addListener((source, state) -> System.out.println("state " + state));
        client.start();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            new Thread(() -> run(words[0], words[1])).start();
        }
        Runtime.getRuntime().halt(0);
    }

    private static void run(String command, String path) {
        try {
            switch (command) {
                case "create" -> client.create().forPath(path);
                case "InterProcessMutex" -> new InterProcessMutex(client, path).acquire();
                case "PersistentNode" -> new PersistentNode(client, CreateMode.EPHEMERAL, false, path, new byte[0]).start();
                default -> report(command, startCache(command, path));
            }
        } catch (Exception why) {
            System.out.println("error " + command + " " + why.getClass().getSimpleName());
            why.printStackTrace();
        }
    }

    /** Starts a cache, and returns a function for the number of the last change that it shows. */
    private static IntSupplier startCache(String name, String path) throws Exception {
        switch (name) {
            case "NodeCache": {
                NodeCache cache = new NodeCache(client, path);
                cache.start();
                return () -> number(cache.getCurrentData());
            }
            case "PathChildrenCache": {
                PathChildrenCache cache = new PathChildrenCache(client, path, true);
                cache.start();
                return () -> cache.getCurrentData().size();
            }
            case "TreeCache": {
                TreeCache cache = new TreeCache(client, path);
                cache.start();
                return () -> {
                    Map<String, ChildData> children = cache.getCurrentChildren(path);
                    return children == null ? 0 : Math.min(number(cache.getCurrentData(path)), children.size());
                };
            }
            case "CuratorCache": {
                CuratorCache cache = CuratorCache.build(client, path);
                cache.start();
                return () -> {
                    int children = Math.max(cache.size() - 1, 0);
                    return Math.min(number(cache.get(path).orElse(null)), children);
                };
            }
            default:
                throw new IllegalArgumentException("no cache is called " + name);
        }
    }

    /** Returns the number in `node`, or 0 if the cache lacks the node, or has it from before its first set. */
    private static int number(ChildData node) {
        if (node == null || node.getData() == null || node.getData().length == 0) {
            return 0;
        }
        return Integer.parseInt(new String(node.getData(), StandardCharsets.UTF_8));
    }

    /** Prints each new value of `lastChange`. Polling a cache sends no request. */
    private static void report(String name, IntSupplier lastChange) throws InterruptedException {
        int reported = 0;
        while (true) {
            int change = lastChange.getAsInt();
            if (change != reported) {
                System.out.println("cache " + name + " " + change);
                reported = change;
            }
            Thread.sleep(50);
        }
    }
}
