import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.*;

import java.net.ConnectException;
import java.net.Socket;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.state.ConnectionState;
import org.apache.curator.retry.RetryForever;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.KeeperException;
import org.apache.zookeeper.ZooKeeper;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import zkcells.*;

/**
 * Uses only what Curator 5.4's test classes have, too. tools/tests/long.d/clients runs it twice: as it is, and with the
 * last import changed to Curator's package.
 */
@Timeout(120)
class DropInTest {
    private final BlockingQueue<ConnectionState> states = new LinkedBlockingQueue<>();

    private CuratorFramework connect(String address) throws Exception {
        var client = CuratorFrameworkFactory.builder().connectString(address).ensembleTracker(false)
                .canBeReadOnly(Boolean.getBoolean("readonlymode.enabled")).retryPolicy(new RetryForever(50)).build();
        client.getConnectionStateListenable().addListener((ignored, state) -> states.add(state));
        client.start();
        return client;
    }

    private void await(ConnectionState wanted) throws Exception {
        for (ConnectionState state = null; state != wanted; ) {
            state = states.poll(60, SECONDS);
            assertNotNull(state, "no " + wanted);
        }
    }

    private static ZooKeeper handle(CuratorFramework client) throws Exception {
        return client.getZookeeperClient().getZooKeeper();
    }

    @Test
    void sessionSurvivesStopAndRestart() throws Exception {
        try (var server = new TestingServer(); var client = connect(server.getConnectString())) {
            client.create().withMode(CreateMode.EPHEMERAL).forPath("/mine");
            assertEquals(20_000, handle(client).getSessionTimeout());
            server.stop();
            await(ConnectionState.SUSPENDED);
            server.restart();
            await(ConnectionState.RECONNECTED);
            assertEquals(handle(client).getSessionId(), client.checkExists().forPath("/mine").getEphemeralOwner());
        }
    }

    @Test
    void serverListensOnlyBetweenStartAndClose() throws Exception {
        int port = InstanceSpec.getRandomPort();
        var server = new TestingServer(port, false);
        assertThrows(ConnectException.class, () -> new Socket("127.0.0.1", port).close());
        server.start();
        new Socket("127.0.0.1", server.getPort()).close();
        server.close();
        assertThrows(ConnectException.class, () -> new Socket("127.0.0.1", port).close());
        assertThrows(IllegalStateException.class, server::restart);
        server.stop();
        server.close();
    }

    @Test
    void newServerOnTheSamePortHasTheNodesOfItsDirectory() throws Exception {
        try (var first = new TestingServer()) {
            try (var client = connect(first.getConnectString())) {
                client.create().forPath("/a");
            }
            first.stop();
            try (var second = new TestingServer(first.getPort(), first.getTempDirectory())) {
                try (var client = connect(second.getConnectString())) {
                    assertNotNull(client.checkExists().forPath("/a"));
                }
                second.stop();
                try (var third = new TestingServer(first.getPort()); var client = connect(third.getConnectString())) {
                    assertNull(client.checkExists().forPath("/a"));
                }
            }
        }
    }

    @Test
    void portMayBeInUseUntilStart() throws Exception {
        try (var first = new TestingServer();
                var second = new TestingServer(first.getPort(), first.getTempDirectory(), false)) {
            try (var client = connect(first.getConnectString())) {
                client.create().forPath("/a");
            }
            first.stop();
            second.start();
            try (var client = connect(second.getConnectString())) {
                assertNotNull(client.checkExists().forPath("/a"));
            }
        }
    }

    @Test
    void sessionTimeoutOfMinusOneIsTheDefault() throws Exception {
        var spec = new InstanceSpec(null, -1, -1, -1, true, -1, -1, -1, Map.of("maxSessionTimeout", "-1"));
        try (var server = new TestingServer(spec, true); var client = connect(server.getConnectString())) {
            await(ConnectionState.CONNECTED);
            assertEquals(20_000, handle(client).getSessionTimeout());
        }
    }

    @Test
    void specsKeepTheirSettings() throws Exception {
        InstanceSpec.reset();
        var spec = new InstanceSpec(null, -1, -1, -1, false, -1, -1, -1, null, "127.0.0.1");
        assertFalse(spec.deleteDataDirectoryOnClose());
        try (var cluster = new TestingCluster(spec, InstanceSpec.newInstanceSpec())) {
            assertTrue(cluster.getServers().get(1).getInstanceSpecs().contains(spec));
        }
    }

    @Test
    void shortestSessionTimeoutIsOneTick() throws Exception {
        var spec = new InstanceSpec(null, -1, -1, -1, true, -1, 70_000, -1);
        try (var server = new TestingServer(spec, true); var client = connect(server.getConnectString())) {
            await(ConnectionState.CONNECTED);
            assertEquals(70_000, handle(client).getSessionTimeout());
        }
    }

    @Test
    void specLimitsTheSessionTimeout() throws Exception {
        var spec = new InstanceSpec(null, -1, -1, -1, true, -1, 1000, 10, Map.of("maxSessionTimeout", "33000"));
        try (var server = new TestingServer(spec, true); var client = connect(spec.getConnectString())) {
            await(ConnectionState.CONNECTED);
            assertEquals(33_000, handle(client).getSessionTimeout());
        }
    }

    @Test
    void containerCheckIntervalIsASystemProperty() throws Exception {
        System.setProperty("znode.container.checkIntervalMs", "50");
        try (var server = new TestingServer(); var client = connect(server.getConnectString())) {
            client.create().creatingParentContainersIfNeeded().forPath("/container/a");
            client.delete().forPath("/container/a");
            for (int tries = 0; client.checkExists().forPath("/container") != null; tries++) {
                assertTrue(tries < 400, "the container is still there");
                Thread.sleep(50);
            }
        } finally {
            System.clearProperty("znode.container.checkIntervalMs");
        }
    }

    private void createTtlNode() throws Exception {
        try (var server = new TestingServer(); var client = connect(server.getConnectString())) {
            client.create().withTtl(3_600_000).withMode(CreateMode.PERSISTENT_WITH_TTL).forPath("/ttl");
        }
    }

    @Test
    void ttlNodesNeedASystemProperty() throws Exception {
        assertThrows(KeeperException.UnimplementedException.class, this::createTtlNode);
        System.setProperty("zookeeper.extendedTypesEnabled", "true");
        try {
            createTtlNode();
        } finally {
            System.clearProperty("zookeeper.extendedTypesEnabled");
        }
    }

    @Test
    void clientLeavesAKilledMember() throws Exception {
        try (var cluster = new TestingCluster(3)) {
            cluster.start();
            try (var client = connect(cluster.getConnectString())) {
                client.create().withMode(CreateMode.EPHEMERAL).forPath("/mine");
                InstanceSpec first = cluster.findConnectionInstance(handle(client));
                assertTrue(cluster.killServer(first));
                await(ConnectionState.RECONNECTED);
                assertNotNull(client.checkExists().forPath("/mine"));
                assertNotEquals(first, cluster.findConnectionInstance(handle(client)));
                assertFalse(cluster.killServer(InstanceSpec.newInstanceSpec()));
                assertTrue(cluster.restartServer(first));
                try (var other = connect(first.getConnectString())) {
                    assertNotNull(other.checkExists().forPath("/mine"));
                }
            }
        }
    }

    @Test
    void lastMemberIsReadOnly() throws Exception {
        System.setProperty("readonlymode.enabled", "true");
        try (var cluster = new TestingCluster(InstanceSpec.newInstanceSpec(), InstanceSpec.newInstanceSpec())) {
            cluster.start();
            cluster.getServers().get(1).kill();
            try (var client = connect(cluster.getServers().get(0).getInstanceSpec().getConnectString())) {
                await(ConnectionState.READ_ONLY);
            }
        } finally {
            System.clearProperty("readonlymode.enabled");
        }
    }
}
