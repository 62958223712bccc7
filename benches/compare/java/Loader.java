// The server side of the loader protocol, shared by both loaders: a loopback port with one thread per connection.
//
// A loader is the client of a store that only has a Java library. tidemark-compare generates the batches and measures
// latency; the loader translates each batch into the store's calls and responds when the store has acknowledged it.
// The frame format is documented in src/java_loader.rs.

import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.ByteBuffer;

/** Serves a store to tidemark-compare until it is killed. */
final class Loader {
    private static final int FRAME_BYTES_MAX = 64 << 20;

    /** A store as seen by its loader. */
    interface Store {
        /** Creates a writer for one connection, used by one thread. */
        Writer writer() throws Exception;

        /** Flushes and compacts everything that was written. */
        void settle() throws Exception;

        /** Counts the samples in the store. */
        long count() throws Exception;
    }

    /** Writes batches. */
    interface Writer {
        /** Returns when the store has acknowledged the whole batch; throws otherwise. */
        void write(Batch batch) throws Exception;
    }

    /** A decoded batch of points. */
    static final class Batch {
        final int points;
        final int metrics;
        final byte[][] devices;
        /** Milliseconds since 1970. */
        final long[] millis;
        /** The values of all points, concatenated. */
        final double[] values;

        Batch(ByteBuffer frame) {
            metrics = frame.getShort();
            points = frame.getInt();
            devices = new byte[points][];
            millis = new long[points];
            values = new double[points * metrics];
            for (int point = 0; point < points; point++) {
                devices[point] = new byte[frame.get()];
                frame.get(devices[point]);
                millis[point] = frame.getLong() / 1_000;
                for (int metric = 0; metric < metrics; metric++) {
                    values[point * metrics + metric] = frame.getDouble();
                }
            }
        }

        double value(int point, int metric) {
            return values[point * metrics + metric];
        }
    }

    /** Starts listening, which signals that the store is ready. */
    static void serve(int port, Store store) throws Exception {
        try (ServerSocket listener = new ServerSocket(port, 64, InetAddress.getLoopbackAddress())) {
            while (true) {
                Socket socket = listener.accept();
                new Thread(() -> serveConnection(socket, store)).start();
            }
        }
    }

    private static void serveConnection(Socket socket, Store store) {
        try (socket) {
            socket.setTcpNoDelay(true);
            DataInputStream in = new DataInputStream(socket.getInputStream());
            DataOutputStream out = new DataOutputStream(socket.getOutputStream());
            Writer writer = null;
            while (true) {
                int kind = in.read();
                if (kind < 0) {
                    return;
                }
                int length = in.readInt();
                if (length < 0 || length > FRAME_BYTES_MAX) {
                    throw new IllegalArgumentException("a frame of " + length + " bytes");
                }
                byte[] body = new byte[length];
                in.readFully(body);
                byte[] response;
                int status = 0;
                long began = System.nanoTime();
                try {
                    long number = 0;
                    switch (kind) {
                        case 'W':
                            // Created lazily: connections that only settle or count need none.
                            writer = writer == null ? store.writer() : writer;
                            writer.write(new Batch(ByteBuffer.wrap(body)));
                            break;
                        case 'S':
                            store.settle();
                            System.err.printf("settled after %.1f s%n", (System.nanoTime() - began) / 1e9);
                            break;
                        case 'C':
                            number = store.count();
                            System.err.printf("counted %d in %.1f s%n", number, (System.nanoTime() - began) / 1e9);
                            break;
                        default:
                            throw new IllegalArgumentException("unknown request kind " + kind);
                    }
                    response = ByteBuffer.allocate(Long.BYTES).putLong(number).array();
                } catch (Exception failure) {
                    failure.printStackTrace();
                    status = 1;
                    response = failure.toString().getBytes("UTF-8");
                }
                ByteBuffer frame = ByteBuffer.allocate(1 + Integer.BYTES + response.length);
                out.write(frame.put((byte) status).putInt(response.length).put(response).array());
            }
        } catch (Exception failure) {
            // The other side only sees the connection close, so log the cause.
            failure.printStackTrace();
        }
    }
}
