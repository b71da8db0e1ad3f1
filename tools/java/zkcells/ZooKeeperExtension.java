package zkcells;

import java.io.IOException;
import java.util.HashSet;
import java.util.Set;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.BeforeEachCallback;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ExtensionContext.Namespace;
import org.junit.jupiter.api.extension.ExtensionContext.Store;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;

/**
 * A JUnit 5 extension that provides parameters of the type {@link Ensemble}, and closes them.
 *
 * <p>Each test gets a new server, which it shares with its {@code @BeforeEach} and {@code @AfterEach} methods. If a
 * {@code @BeforeAll} method or the constructor has such a parameter, all tests of the class share that server. The
 * sessions that a test has opened there expire when it ends. A leaked client that opens a new session by itself, as
 * Curator does, can still reach a shared server; only a server for each test rules that out.
 *
 * <pre>{@code
 * @RegisterExtension
 * static ZooKeeperExtension extension = new ZooKeeperExtension("--members=3");
 * }</pre>
 */
public final class ZooKeeperExtension implements ParameterResolver, BeforeEachCallback, AfterEachCallback {
    private final String[] options;

    /** Provides a single server with default settings; for {@code @ExtendWith}. */
    public ZooKeeperExtension() {
        this(new String[0]);
    }

    /** Provides servers with options of {@code zk test-server}; for {@code @RegisterExtension}. */
    public ZooKeeperExtension(String... options) {
        this.options = options.clone();
    }

    @Override
    public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
        return parameter.getParameter().getType() == Ensemble.class;
    }

    @Override
    public Ensemble resolveParameter(ParameterContext parameter, ExtensionContext context) {
        Store store = context.getStore(Namespace.create(this));
        return store.getOrComputeIfAbsent(Resource.class, key -> new Resource(options), Resource.class).ensemble;
    }

    @Override
    public void beforeEach(ExtensionContext context) throws IOException {
        Store store = context.getStore(Namespace.create(this));
        Resource shared = store.get(Resource.class, Resource.class);
        if (shared != null) {
            store.put(Set.class, sessionsOf(shared.ensemble));
        }
    }

    @Override
    public void afterEach(ExtensionContext context) throws IOException {
        Store store = context.getStore(Namespace.create(this));
        Set<?> before = store.get(Set.class, Set.class);
        if (before == null) {
            return;
        }
        Ensemble shared = store.get(Resource.class, Resource.class).ensemble;
        for (long session : sessionsOf(shared)) {
            try {
                if (!before.contains(session)) {
                    shared.expire(session);
                }
            } catch (IllegalArgumentException closed) {
                // Its client has just closed it.
            }
        }
    }

    private static Set<Long> sessionsOf(Ensemble ensemble) throws IOException {
        Set<Long> sessions = new HashSet<>();
        ensemble.state().forEach(member -> sessions.addAll(member.sessions));
        return sessions;
    }

    /** JUnit closes this when its test or class ends. */
    private static final class Resource implements Store.CloseableResource, AutoCloseable {
        final Ensemble ensemble;

        Resource(String[] options) {
            ensemble = new Ensemble(options);
        }

        @Override
        public void close() throws IOException {
            ensemble.close();
        }
    }
}
