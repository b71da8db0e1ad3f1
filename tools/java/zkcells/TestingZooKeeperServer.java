package zkcells;

import java.io.Closeable;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Collection;

/** One member of a {@link TestingCluster}, like Curator's class of this name. */
public final class TestingZooKeeperServer implements Closeable {
    private final TestingCluster ensemble;
    private final int member;
    private final InstanceSpec spec;

    TestingZooKeeperServer(TestingCluster ensemble, int member, InstanceSpec spec) {
        this.ensemble = ensemble;
        this.member = member;
        this.spec = spec;
    }

    /** Returns the settings of this member. */
    public InstanceSpec getInstanceSpec() {
        return spec;
    }

    /** Returns the settings of all members of the ensemble. */
    public Collection<InstanceSpec> getInstanceSpecs() {
        return ensemble.getInstances();
    }

    /** Starts this member. */
    public void start() throws IOException {
        ensemble.start(member);
    }

    /** Stops this member if it runs, and starts it. */
    public void restart() throws IOException {
        ensemble.restart(member);
    }

    /** Stops this member. */
    public void stop() throws IOException {
        if (ensemble.isOpen()) {
            ensemble.stop(member);
        }
    }

    /** The same as {@link #stop}. */
    public void kill() {
        try {
            stop();
        } catch (IOException cause) {
            throw new UncheckedIOException(cause);
        }
    }

    /** The same as {@link #stop}. */
    @Override
    public void close() throws IOException {
        stop();
    }
}
