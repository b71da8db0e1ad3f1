package zkcells;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.UncheckedIOException;
import java.net.HttpURLConnection;
import java.net.Proxy;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.stream.Collectors;

/** A child process that runs {@code zk test-server}, and its control API. */
final class ServerProcess {
    private static final int TIMEOUT_MILLIS = 60_000;
    private static String unpacked;

    final List<String> options;
    final String connectString;
    final String secureConnectString;
    private final Process process;
    private final String control;

    ServerProcess(List<String> options) throws IOException {
        this.options = options;
        try {
            List<String> command = new ArrayList<>(
                    Arrays.asList(binary(), "test-server", "--control=127.0.0.1:0", "--exit-with-parent"));
            if (!has(options, "--port")) {
                command.add("--port=0");
            }
            command.addAll(options);
            process = new ProcessBuilder(command).start();
            BufferedReader output = reader(process.getInputStream());
            connectString = nextAddress(output);
            control = nextAddress(output);
            secureConnectString = has(options, "--secure-port") ? nextAddress(output) : null;
        } catch (IOException cause) {
            throw new IOException("cannot start zk test-server: " + cause.getMessage(), cause);
        }
        // Build tools capture System.err, but not the standard error of a child process.
        Thread log = new Thread(this::copyLog, "zkcells-log");
        log.setDaemon(true);
        log.start();
    }

    boolean isAlive() {
        return process.isAlive();
    }

    /** Kills the process, and waits until its ports are free, even if this thread is interrupted. */
    void kill() {
        boolean wasInterrupted = false;
        for (process.destroyForcibly(); process.isAlive(); ) {
            try {
                process.waitFor();
            } catch (InterruptedException interrupted) {
                wasInterrupted = true;
            }
        }
        if (wasInterrupted) {
            Thread.currentThread().interrupt();
        }
    }

    String request(String method, String target) throws IOException {
        URI uri = URI.create("http://" + control + "/" + target);
        HttpURLConnection http = (HttpURLConnection) uri.toURL().openConnection(Proxy.NO_PROXY);
        try {
            http.setRequestMethod(method);
            http.setConnectTimeout(TIMEOUT_MILLIS);
            http.setReadTimeout(TIMEOUT_MILLIS);
            if (http.getResponseCode() == HttpURLConnection.HTTP_BAD_REQUEST) {
                throw new IllegalArgumentException(text(http.getErrorStream()));
            }
            return text(http.getInputStream());
        } finally {
            http.disconnect();
        }
    }

    private String nextAddress(BufferedReader output) throws IOException {
        String line = output.readLine();
        if (line == null) {
            throw new IOException(text(process.getErrorStream()));
        }
        return line.substring(line.lastIndexOf(' ') + 1);
    }

    private void copyLog() {
        try {
            reader(process.getErrorStream()).lines().forEach(System.err::println);
        } catch (UncheckedIOException closed) {
            // kill() also closes this stream.
        }
    }

    private static synchronized String binary() throws IOException {
        String configured = System.getProperty("zkcells.binary");
        if (configured != null) {
            return configured;
        }
        if (unpacked == null) {
            try (InputStream packaged = Ensemble.class.getResourceAsStream("bin/" + platform() + "/zk")) {
                if (packaged == null) {
                    return "zk";
                }
                // Only the owner can write to this directory.
                Path directory = Files.createTempDirectory("zkcells");
                Path file = directory.resolve("zk");
                directory.toFile().deleteOnExit();
                file.toFile().deleteOnExit();
                Files.copy(packaged, file);
                file.toFile().setExecutable(true);
                unpacked = file.toString();
            }
        }
        return unpacked;
    }

    /** Returns the name that the jar has for this platform, such as {@code macos-arm64}. */
    private static String platform() {
        String system = System.getProperty("os.name").replace("Mac OS X", "macos").replace("Linux", "linux");
        return system + "-" + System.getProperty("os.arch").replace("amd64", "x86_64").replace("aarch64", "arm64");
    }

    private static boolean has(List<String> options, String name) {
        return options.stream().anyMatch(option -> option.split("=", 2)[0].equals(name));
    }

    private static BufferedReader reader(InputStream stream) {
        return new BufferedReader(new InputStreamReader(stream, UTF_8));
    }

    private static String text(InputStream stream) throws IOException {
        try (BufferedReader lines = reader(stream)) {
            return lines.lines().collect(Collectors.joining("\n"));
        }
    }
}
