package zkcells;

import java.io.IOException;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ExtensionContext.Namespace;
import org.junit.jupiter.api.extension.ExtensionContext.Store;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;

/**
 * A JUnit 5 extension that provides parameters of the type {@link Ensemble}, and closes them.
 *
 * <p>Each test gets a new server, which it shares with its {@code @BeforeEach} and {@code @AfterEach} methods. If a
 * {@code @BeforeAll} method or the constructor has such a parameter, all tests of the class share that server.
 *
 * <pre>{@code
 * @RegisterExtension
 * static ZooKeeperExtension extension = new ZooKeeperExtension("--members=3");
 * }</pre>
 */
public final class ZooKeeperExtension implements ParameterResolver {
    private final String[] options;

    /** Provides a single server with default settings; for {@code @ExtendWith}. */
    public ZooKeeperExtension() {
        this(new String[0]);
    }

    /** Provides servers with options of {@code zk serve --memory}; for {@code @RegisterExtension}. */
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
