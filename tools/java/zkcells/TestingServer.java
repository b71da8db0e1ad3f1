package zkcells;

import java.io.File;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;

/**
 * A single server with the constructors and methods of Curator's class of this name.
 *
 * <p>It writes no files, so its data is lost on {@link #close}. A new {@code TestingServer} with the port and the
 * directory of a stopped one takes over that server's nodes and sessions when it starts. If their settings differ, it
 * throws {@link IllegalArgumentException} instead.
 *
 * <p>This class, {@link TestingCluster}, {@link InstanceSpec} and {@link TestingZooKeeperServer} differ from Curator's:
 *
 * <ul>
 *   <li>The server is another process that writes no files, so data survives {@code stop()}, but never {@code close()}.
 *   <li>The only system properties read are {@code readonlymode.enabled}, {@code znode.container.checkIntervalMs},
 *       {@code jute.maxbuffer}, {@code zookeeper.enforceQuota}, {@code zookeeper.extendedTypesEnabled} and
 *       {@code zookeeper.DigestAuthenticationProvider.superDigest}.
 *   <li>The only supported custom properties are {@code minSessionTimeout}, {@code maxSessionTimeout}, {@code tickTime}
 *       and {@code maxClientCnxns}, and the only hosts are 127.0.0.1 and {@code localhost}. Others cause an exception.
 *       All members have the same settings.
 *   <li>A few constructors and methods are missing, such as {@code makeSpecs} and {@code getQuorumPort}.
 * </ul>
 */
public class TestingServer extends Ensemble {
    /** The servers that have a process and are not closed. Guarded by {@link #LOCK}. */
    private static final List<TestingServer> OWNERS = new ArrayList<>();

    private final InstanceSpec spec;

    /** Starts a server on a free port. */
    public TestingServer() throws IOException {
        this(true);
    }

    /** Creates a server on a free port. Without {@code start}, it is stopped. */
    public TestingServer(boolean start) throws IOException {
        this(-1, start);
    }

    /** Starts a server on {@code port}; -1 selects a free one. */
    public TestingServer(int port) throws IOException {
        this(port, true);
    }

    /** Creates a server on {@code port}. Without {@code start}, it is stopped. */
    public TestingServer(int port, boolean start) throws IOException {
        this(port, null, start);
    }

    /** Starts a server on {@code port}. If ZooKeeper has written to {@code directory}, it starts with those nodes. */
    public TestingServer(int port, File directory) throws IOException {
        this(port, directory, true);
    }

    /** Like {@link #TestingServer(int, File)}. Without {@code start}, it is stopped. */
    public TestingServer(int port, File directory, boolean start) throws IOException {
        this(new InstanceSpec(directory, Math.max(port, 0), -1, -1, true, -1), start);
    }

    /** Creates a server with the settings of {@code spec}. Without {@code start}, it is stopped. */
    public TestingServer(InstanceSpec spec, boolean start) throws IOException {
        super(processForFreePort(spec), spec.getConnectString());
        this.spec = spec;
        synchronized (LOCK) {
            if (process != null) {
                OWNERS.add(this);
            }
        }
        if (start) {
            start();
        } else {
            stop();
        }
    }

    /** Returns the client port. */
    public int getPort() {
        return port(1);
    }

    /** Returns the data directory. The server never writes to it. */
    public File getTempDirectory() {
        return spec.getDataDirectory();
    }

    @Override
    public void stop() throws IOException {
        if (isOpen()) {
            super.stop();
        }
    }

    @Override
    public void close() throws IOException {
        synchronized (LOCK) {
            OWNERS.remove(this);
            super.close();
        }
    }

    @Override
    ServerProcess launch() throws IOException {
        List<String> options = spec.options();
        ServerProcess launched = takeOver(options);
        if (launched == null) {
            launched = onPort(options, getPort());
        }
        OWNERS.add(this);
        return launched;
    }

    /** Returns the process of the stopped server with this port and directory, or null. */
    private ServerProcess takeOver(List<String> options) throws IOException {
        for (TestingServer other : OWNERS) {
            ServerProcess taken = other.process;
            if (other.getPort() != getPort() || !other.getTempDirectory().equals(getTempDirectory())
                    || !taken.isAlive() || !members(taken.request("GET", "state")).get(0).mode.equals("stopped")) {
                continue;
            }
            List<String> before = new ArrayList<>(taken.options);
            before.removeIf(option -> option.startsWith("--port="));
            if (!before.equals(options)) {
                throw new IllegalArgumentException("cannot keep the data of the stopped server on port " + getPort()
                        + " with other settings; use the same settings, or close that server to start without data");
            }
            OWNERS.remove(other);
            other.process = null;
            return taken;
        }
        return null;
    }

    /** Returns null if the spec has a port, because that port may be in use until {@link #start}. */
    private static ServerProcess processForFreePort(InstanceSpec spec) throws IOException {
        List<String> options = spec.options();
        return spec.getPort() == 0 ? onPort(options, 0) : null;
    }

    private static ServerProcess onPort(List<String> options, int port) throws IOException {
        options.add("--port=" + port);
        return new ServerProcess(options);
    }
}
