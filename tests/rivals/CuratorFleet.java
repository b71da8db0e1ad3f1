// Idle clients of Curator: one more command of `CuratorLocks`. `kazoo_fleet.py` describes it.

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.cache.CuratorCacheListener;
import org.apache.curator.framework.recipes.nodes.PersistentNode;
import org.apache.zookeeper.CreateMode;

final class CuratorFleet {
    /** The time limit for creating a node or loading a cache. */
    private static final long PATIENCE_S = 120;

    /** Each client keeps its recipe alive, because the recipe has a watch. */
    static Object[] run(String kind, String path, int count, long spreadMs) throws Exception {
        long start = System.nanoTime();
        for (int n = 0; n < count; n++) {
            TimeUnit.NANOSECONDS.sleep(start + TimeUnit.MILLISECONDS.toNanos(spreadMs) * n / count - System.nanoTime());
            CuratorFramework client = CuratorLocks.sessions(n + 1).get(n);
            switch (kind) {
                case "Session":
                    break;
                case "Member":
                    join(client, path + "/member-" + n);
                    break;
                case "Preload":
                    preload(client, path);
                    break;
                default:
                    throw new IllegalArgumentException("no such kind");
            }
        }
        return new Object[] {"pid", ProcessHandle.current().pid()};
    }

    /** A `GroupMember` would also follow the group. */
    private static void join(CuratorFramework client, String path) throws Exception {
        var node = new PersistentNode(client, CreateMode.EPHEMERAL, false, path, new byte[0]);
        node.start();
        if (!node.waitForInitialCreate(PATIENCE_S, TimeUnit.SECONDS)) {
            throw new TimeoutException("the node was not created");
        }
    }

    private static void preload(CuratorFramework client, String path) throws Exception {
        var loaded = new CompletableFuture<Void>();
        var cache = CuratorCache.build(client, path);
        var listener = CuratorCacheListener.builder().forInitialized(() -> loaded.complete(null)).build();
        cache.listenable().addListener(listener);
        cache.start();
        loaded.get(PATIENCE_S, TimeUnit.SECONDS);
    }
}
