package zkcells;

import java.io.File;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** The settings of one server, like Curator's class of this name. A negative number selects the default. */
public final class InstanceSpec {
    private final int port;
    private final boolean deleteOnClose;
    private final int serverId;
    private final int tickTime;
    private final int maxClientCnxns;
    private final Map<String, Object> properties;
    private File directory;

    /** Returns the default settings with a free port. */
    public static InstanceSpec newInstanceSpec() {
        return new InstanceSpec(null, -1, -1, -1, true, -1);
    }

    /** Does nothing: default server ids do not come from a counter, as they do in Curator. */
    public static void reset() {}

    /** Returns a port that was free a moment ago. */
    public static int getRandomPort() {
        try (ServerSocket socket = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
            return socket.getLocalPort();
        } catch (IOException cause) {
            throw new UncheckedIOException("cannot find a free port", cause);
        }
    }

    /** Uses the default tick time and connection limit. */
    public InstanceSpec(File dataDirectory, int port, int electionPort, int quorumPort, boolean deleteOnClose,
            int serverId) {
        this(dataDirectory, port, electionPort, quorumPort, deleteOnClose, serverId, -1, -1);
    }

    /** Uses no custom properties. */
    public InstanceSpec(File dataDirectory, int port, int electionPort, int quorumPort, boolean deleteOnClose,
            int serverId, int tickTime, int maxClientCnxns) {
        this(dataDirectory, port, electionPort, quorumPort, deleteOnClose, serverId, tickTime, maxClientCnxns, null);
    }

    /** Uses the default host. */
    public InstanceSpec(File dataDirectory, int port, int electionPort, int quorumPort, boolean deleteOnClose,
            int serverId, int tickTime, int maxClientCnxns, Map<String, Object> customProperties) {
        this(dataDirectory, port, electionPort, quorumPort, deleteOnClose, serverId, tickTime, maxClientCnxns,
                customProperties, null);
    }

    /**
     * Takes all settings. {@code electionPort}, {@code quorumPort} and {@code deleteOnClose} have no effect: the
     * members are one process, which writes no files.
     *
     * @param customProperties {@code minSessionTimeout}, {@code maxSessionTimeout}, {@code tickTime} and
     *     {@code maxClientCnxns}; a server with any other property does not start
     * @param hostname null, {@code 127.0.0.1} or {@code localhost}, which all mean 127.0.0.1
     */
    public InstanceSpec(File dataDirectory, int port, int electionPort, int quorumPort, boolean deleteOnClose,
            int serverId, int tickTime, int maxClientCnxns, Map<String, Object> customProperties, String hostname) {
        if (hostname != null && !hostname.equals("127.0.0.1") && !hostname.equals("localhost")) {
            throw new IllegalArgumentException("unsupported hostname " + hostname + "; use 127.0.0.1");
        }
        this.directory = dataDirectory;
        this.deleteOnClose = deleteOnClose;
        this.port = port < 0 ? getRandomPort() : port;
        this.serverId = serverId;
        this.tickTime = tickTime;
        this.maxClientCnxns = maxClientCnxns;
        this.properties = customProperties == null ? new HashMap<>() : new HashMap<>(customProperties);
    }

    /** Returns the client port. */
    public int getPort() {
        return port;
    }

    /** Returns the host, which is always 127.0.0.1. */
    public String getHostname() {
        return "127.0.0.1";
    }

    /** Returns the host and the client port. */
    public String getConnectString() {
        return getHostname() + ":" + port;
    }

    /** Returns the server id. In {@link TestingCluster#getInstances}, the default is the number of the member. */
    public int getServerId() {
        return serverId;
    }

    /** Returns the tick time in milliseconds, or -1 for the default of 1,000. Sessions last 1 to 20 ticks. */
    public int getTickTime() {
        return tickTime;
    }

    /** Returns the connection limit per client address, or -1 for no limit. */
    public int getMaxClientCnxns() {
        return maxClientCnxns;
    }

    /** Returns the constructor's {@code deleteOnClose}, which has no effect. */
    public boolean deleteDataDirectoryOnClose() {
        return deleteOnClose;
    }

    /** Returns the custom properties. */
    public Map<String, Object> getCustomProperties() {
        return Collections.unmodifiableMap(properties);
    }

    /** Returns the data directory, which by default is temporary and empty. The server never writes to it. */
    public synchronized File getDataDirectory() {
        if (directory == null) {
            try {
                directory = Files.createTempDirectory("zkcells").toFile();
            } catch (IOException cause) {
                throw new UncheckedIOException("cannot create a temporary directory", cause);
            }
            directory.deleteOnExit();
        }
        return directory;
    }

    /** Two specs are equal if their client ports are. */
    @Override
    public boolean equals(Object other) {
        return other instanceof InstanceSpec && ((InstanceSpec) other).port == port;
    }

    @Override
    public int hashCode() {
        return port;
    }

    @Override
    public String toString() {
        return getConnectString();
    }

    /** Returns these settings for a member that listens on {@code actualPort}. */
    synchronized InstanceSpec asMember(int member, int actualPort) {
        int id = serverId < 0 ? member : serverId;
        return new InstanceSpec(directory, actualPort, -1, -1, deleteOnClose, id, tickTime, maxClientCnxns,
                properties);
    }

    /** Returns the options of {@code zk test-server} for these settings and ZooKeeper's system properties, but no port. */
    synchronized List<String> options() {
        Map<String, Object> settings = new HashMap<>(properties);
        // Curator's defaults, which differ from ZooKeeper's.
        int tick = tickTime > 0 ? tickTime : 1000;
        settings.putIfAbsent("tickTime", tick);
        settings.putIfAbsent("minSessionTimeout", tick);
        settings.putIfAbsent("maxClientCnxns", Math.max(maxClientCnxns, 0));
        // In ZooKeeper's configuration, -1 selects the default timeout, and turns the connection limit off.
        for (String name : Arrays.asList("minSessionTimeout", "maxSessionTimeout", "maxClientCnxns")) {
            settings.computeIfPresent(name, (ignored, value) -> value.toString().trim().equals("-1") ? null : value);
        }
        List<String> options = new ArrayList<>();
        add(options, "--tick=%sms", settings.remove("tickTime"));
        add(options, "--max-per-address=%s", settings.remove("maxClientCnxns"));
        add(options, "--min-session-timeout=%sms", settings.remove("minSessionTimeout"));
        add(options, "--max-session-timeout=%sms", settings.remove("maxSessionTimeout"));
        if (!settings.isEmpty()) {
            throw new IllegalArgumentException("unsupported properties " + settings.keySet()
                    + "; remove them, or use zkcells.Ensemble with options of zk test-server");
        }
        add(options, "--container-check-interval=%sms", Integer.getInteger("znode.container.checkIntervalMs"));
        add(options, "--max-frame=%s", Integer.getInteger("jute.maxbuffer"));
        add(options, "--super-digest=%s", System.getProperty("zookeeper.DigestAuthenticationProvider.superDigest"));
        if (Boolean.getBoolean("readonlymode.enabled")) {
            options.add("--read-only-mode");
        }
        if (Boolean.getBoolean("zookeeper.enforceQuota")) {
            options.add("--enforce-quota");
        }
        if (Boolean.getBoolean("zookeeper.extendedTypesEnabled")) {
            options.add("--ttl-nodes");
        }
        if (directory != null && new File(directory, "version-2").isDirectory()) {
            options.add("--tree=" + directory);
        }
        return options;
    }

    private static void add(List<String> options, String format, Object value) {
        if (value != null) {
            options.add(String.format(format, value));
        }
    }
}
