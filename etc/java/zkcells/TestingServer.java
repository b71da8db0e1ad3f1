package zkcells;

import java.io.File;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/**
 * A single server with the constructors and methods of Curator's class of this name.
 *
 * <p>It writes no files, so its data is lost on {@link #close}. A new {@code TestingServer} with the port and the
 * directory of a stopped one takes over that server's nodes, sessions and settings.
 */
public class TestingServer extends Ensemble {
    /** The stopped servers that are not closed, by port. */
    private static final Map<Integer, TestingServer> STOPPED = new ConcurrentHashMap<>();

    private final InstanceSpec spec;
    /** Whether a newer server has taken over the process. */
    private volatile boolean isReplaced;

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
        super(processFor(spec));
        this.spec = spec;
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
    public void start() throws IOException {
        STOPPED.remove(getPort(), this);
        super.start();
    }

    @Override
    public void restart() throws IOException {
        STOPPED.remove(getPort(), this);
        super.restart();
    }

    @Override
    public void stop() throws IOException {
        if (!isReplaced && isOpen()) {
            super.stop();
            STOPPED.put(getPort(), this);
        }
    }

    @Override
    public void close() throws IOException {
        STOPPED.remove(getPort(), this);
        if (!isReplaced) {
            super.close();
        }
    }

    private static Ensemble processFor(InstanceSpec spec) throws IOException {
        List<String> options = spec.options();
        TestingServer stopped = STOPPED.remove(spec.getPort());
        if (stopped != null && stopped.getTempDirectory().equals(spec.getDataDirectory())) {
            stopped.isReplaced = true;
            return stopped;
        }
        options.add("--port=" + spec.getPort());
        return new Ensemble(options.toArray(new String[0]));
    }
}
