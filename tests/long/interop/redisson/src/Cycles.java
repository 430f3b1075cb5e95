import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.ArrayList;
import java.util.List;
import org.redisson.api.RCountDownLatch;
import org.redisson.api.RLock;
import org.redisson.api.RPermitExpirableSemaphore;
import org.redisson.api.RSemaphore;
import org.redisson.api.RedissonClient;

/** Acquires and releases a free lock again and again, with a lease that is not renewed. */
final class Cycles {
    private static final int LEASE_MS = 10_000;
    private static final int MULTI = 3;

    private interface Cycle {
        boolean run() throws Exception;
    }

    private final Cycle cycle;

    Cycles(RedissonClient client, String type, String name) {
        cycle = switch (type) {
            case "lock" -> of(client.getLock(name));
            case "fair" -> of(client.getFairLock(name));
            case "fenced" -> of(client.getFencedLock(name));
            case "read" -> of(client.getReadWriteLock(name).readLock());
            case "write" -> of(client.getReadWriteLock(name).writeLock());
            case "multi" -> {
                RLock[] locks = new RLock[MULTI];
                for (int i = 0; i < MULTI; i++) locks[i] = client.getLock(name + i);
                yield of(client.getMultiLock(locks));
            }
            case "permits" -> {
                RPermitExpirableSemaphore semaphore = client.getPermitExpirableSemaphore(name);
                semaphore.trySetPermits(1);
                yield () -> {
                    String permit = semaphore.tryAcquire(0, LEASE_MS, MILLISECONDS);
                    return permit != null && semaphore.tryRelease(permit);
                };
            }
            case "semaphore" -> {
                RSemaphore semaphore = client.getSemaphore(name);
                semaphore.trySetPermits(1);
                yield () -> {
                    boolean granted = semaphore.tryAcquire();
                    if (granted) semaphore.release();
                    return granted;
                };
            }
            case "latch" -> {
                RCountDownLatch latch = client.getCountDownLatch(name);
                yield () -> {
                    boolean set = latch.trySetCount(1);
                    latch.countDown();
                    return set;
                };
            }
            default -> throw new IllegalArgumentException("no such type: " + type);
        };
    }

    private static Cycle of(RLock lock) {
        return () -> {
            boolean granted = lock.tryLock(0, LEASE_MS, MILLISECONDS);
            if (granted) lock.unlock();
            return granted;
        };
    }

    /** The nanoseconds that each cycle has taken, until so many milliseconds are over. */
    List<Long> run(long ms) throws Exception {
        List<Long> took = new ArrayList<>();
        long now = System.nanoTime();
        long end = now + ms * 1_000_000;
        while (now < end) {
            long start = System.nanoTime();
            if (!cycle.run()) throw new IllegalStateException("it was not granted");
            now = System.nanoTime();
            took.add(now - start);
        }
        return took;
    }
}
