import static org.junit.jupiter.api.Assertions.*;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.retry.RetryForever;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.KeeperException;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.RegisterExtension;
import zkcells.*;

/** The jar's extension and faults, with JUnit 5.9 and Curator 5.4. Run by tools/tests/long.d/clients. */
@Timeout(120)
class ExtensionTest {
    @RegisterExtension
    static ZooKeeperExtension extension = new ZooKeeperExtension("--members=3", "--ttl-nodes");

    private static final List<Ensemble> used = new ArrayList<>();

    private static CuratorFramework connect(Ensemble ensemble, int member) {
        var client = CuratorFrameworkFactory.builder().connectString(ensemble.getConnectString().split(",")[member - 1])
                .ensembleTracker(false).retryPolicy(new RetryForever(50)).build();
        client.start();
        return client;
    }

    private static List<String> modes(Ensemble ensemble) throws Exception {
        return ensemble.state().stream().map(member -> member.mode).sorted().toList();
    }

    @BeforeEach
    void eachTestHasANewServer(Ensemble ensemble) {
        assertFalse(used.contains(ensemble));
        used.add(ensemble);
    }

    @AfterAll
    static void allServersAreClosed() {
        used.forEach(ensemble -> assertThrows(IllegalStateException.class, ensemble::state));
    }

    @Test
    void quorumIsLostAndRestored(Ensemble ensemble) throws Exception {
        assertSame(used.get(used.size() - 1), ensemble);
        ensemble.loseQuorum();
        assertEquals(List.of("looking", "looking", "looking"), modes(ensemble));
        ensemble.restoreQuorum();
        ensemble.stop(2);
        assertEquals(List.of("follower", "leader", "stopped"), modes(ensemble));
        ensemble.heal();
        assertEquals(List.of("follower", "follower", "leader"), modes(ensemble));
    }

    @Test
    void retryAfterALostReplyFindsItsOwnNode(Ensemble ensemble) throws Exception {
        try (var client = connect(ensemble, 1)) {
            ensemble.loseReply("create", "/a b&c");
            client.create().forPath("/a b");
            assertThrows(KeeperException.NodeExistsException.class, () -> client.create().forPath("/a b&c"));
            ensemble.loseReply("create", null);
            client.create().withProtection().withMode(CreateMode.EPHEMERAL_SEQUENTIAL).forPath("/a b/lock-");
            assertEquals(1, client.getChildren().forPath("/a b").size());
            ensemble.reset();
            assertNull(client.checkExists().forPath("/a b"));
        }
    }

    @Test
    void clockExpiresSessionsTtlNodesAndContainers(Ensemble ensemble) throws Exception {
        try (var lost = connect(ensemble, 1); var kept = connect(ensemble, 2)) {
            lost.create().creatingParentContainersIfNeeded().withMode(CreateMode.EPHEMERAL).forPath("/container/lost");
            kept.create().withMode(CreateMode.EPHEMERAL).forPath("/kept");
            kept.create().withTtl(3_600_000).withMode(CreateMode.PERSISTENT_WITH_TTL).forPath("/ttl");
            ensemble.stop(1);
            ensemble.advance(Duration.ofHours(2));
            assertEquals(List.of("kept", "zookeeper"), kept.getChildren().forPath("/").stream().sorted().toList());
            ensemble.expire(kept.getZookeeperClient().getZooKeeper().getSessionId());
            assertNull(kept.checkExists().forPath("/kept"));
        }
    }

    @Test
    void runningServerIsNotTakenOver() throws Exception {
        try (var first = new TestingServer()) {
            first.stop();
            first.heal();
            assertThrows(IOException.class, () -> new TestingServer(first.getPort(), first.getTempDirectory()));
            assertEquals(List.of("standalone"), modes(first));
        }
    }

    @Test
    void stoppedServerIsNotTakenOverWithOtherSettings() throws Exception {
        try (var first = new TestingServer(false)) {
            var spec = new InstanceSpec(first.getTempDirectory(), first.getPort(), -1, -1, true, -1, 50, -1);
            assertThrows(IllegalArgumentException.class, () -> new TestingServer(spec, true));
            first.start();
            assertEquals(List.of("standalone"), modes(first));
        }
    }

    @Test
    void replacedServerDoesNotControlItsSuccessor() throws Exception {
        try (var first = new TestingServer(false)) {
            try (var second = new TestingServer(first.getPort(), first.getTempDirectory())) {
                assertThrows(IOException.class, first::restart);
            }
            assertEquals(List.of("stopped"), modes(first));
        }
    }

    @Test
    void closeFreesThePortOnAnInterruptedThread() throws Exception {
        for (int round = 0; round < 10; round++) {
            var server = new TestingServer();
            Thread.currentThread().interrupt();
            server.close();
            assertTrue(Thread.interrupted());
            new ServerSocket(server.getPort(), 1, InetAddress.getLoopbackAddress()).close();
        }
    }

    @Test
    void errorsSayWhy(Ensemble ensemble) {
        assertTrue(assertThrows(IllegalArgumentException.class, () -> ensemble.stop(4)).getMessage().contains("member"));
        var refused = assertThrows(UncheckedIOException.class, () -> new Ensemble("--no-such-option"));
        assertTrue(refused.getMessage().contains("--no-such-option"), refused.getMessage());
        var spec = new InstanceSpec(null, -1, -1, -1, true, -1, -1, -1, Map.of("snapCount", "1"));
        assertThrows(IllegalArgumentException.class, () -> new TestingServer(spec, true));
    }
}

/** All tests of this class share a server. */
@Timeout(120)
class SharedServerTest {
    @RegisterExtension
    static ZooKeeperExtension extension = new ZooKeeperExtension();

    private static CuratorFramework shared;

    private static CuratorFramework connect(Ensemble ensemble) throws Exception {
        var client = CuratorFrameworkFactory.newClient(ensemble.getConnectString(), new RetryForever(50));
        client.start();
        client.blockUntilConnected();
        return client;
    }

    @org.junit.jupiter.api.BeforeAll
    static void start(Ensemble ensemble) throws Exception {
        shared = connect(ensemble);
        shared.create().withMode(CreateMode.EPHEMERAL).forPath("/shared");
    }

    @org.junit.jupiter.api.RepeatedTest(2)
    void onlyTheSessionsOfTheTestExpire(Ensemble ensemble) throws Exception {
        assertNotNull(shared.checkExists().forPath("/shared"));
        connect(ensemble).create().withMode(CreateMode.EPHEMERAL).forPath("/leaked");
    }
}
