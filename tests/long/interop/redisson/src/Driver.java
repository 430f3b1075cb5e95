import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.time.Duration;
import java.util.Arrays;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import org.redisson.Redisson;
import org.redisson.api.RBucket;
import org.redisson.api.RFencedLock;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;

/**
 * Drives Redisson. An operation names the `client` that `open` has returned, the `name` of the object, and the `thread`
 * where that matters. Times are in milliseconds. `lock.` works for each type of lock in `lockOf`; another type of object
 * is a function here that adds its operations.
 */
public final class Driver {
    private final Map<String, Wire.Operation> operations = new HashMap<>();
    private final Map<String, RedissonClient> clients = new ConcurrentHashMap<>(); // by their id
    private final Map<String, RLock> locks = new ConcurrentHashMap<>(); // a lock object remembers its last lease

    private final Map<String, Cycles> cycles = new ConcurrentHashMap<>();

    private Driver() {
        operations.put("hello", args -> Redisson.class.getPackage().getImplementationVersion());
        operations.put("open", this::open);
        operations.put("close", args -> {
            clientOf(args).shutdown(0, 0, MILLISECONDS);
            clients.remove(args.text("client"));
            locks.keySet().removeIf(key -> key.startsWith(args.text("client")));
            return null;
        });
        operations.put("cycles", args -> cycles
                .computeIfAbsent(args.text("type") + " " + args.text("name"), key -> new Cycles(
                        clientOf(args), args.text("type"), args.text("name")))
                .run(args.number("ms")));
        addLocks();
        addFencedLocks();
        addSemaphores();
        addPermits();
        addLatches();
    }

    public static void main(String[] args) throws Exception {
        new Wire(new Driver().operations).serve();
    }

    private String open(Wire.Arguments args) {
        Config config = new Config().setThreads(2).setNettyThreads(2);
        config.setLockWatchdogTimeout(args.number("watchdog_ms", config.getLockWatchdogTimeout()));
        if (args.text("url").startsWith("cluster:")) {
            config.useClusterServers()
                    .addNodeAddress(args.text("url").replace("cluster:", "redis:"))
                    .setMasterConnectionMinimumIdleSize(1)
                    .setSlaveConnectionMinimumIdleSize(1)
                    .setSubscriptionConnectionMinimumIdleSize(1);
        } else {
            config.useSingleServer()
                    .setAddress(args.text("url"))
                    .setConnectionMinimumIdleSize(1)
                    .setSubscriptionConnectionMinimumIdleSize(1);
        }
        RedissonClient client = Redisson.create(config);
        clients.put(client.getId(), client);
        return client.getId();
    }

    private RedissonClient clientOf(Wire.Arguments args) {
        RedissonClient client = clients.get(args.text("client"));
        if (client == null) throw new IllegalArgumentException("there is no client " + args.text("client"));
        return client;
    }

    private RLock lockOf(Wire.Arguments args) {
        RedissonClient client = clientOf(args);
        String type = args.text("type");
        String name = args.text("name");
        return locks.computeIfAbsent(client.getId() + " " + type + " " + name, key -> switch (type) {
            case "lock" -> client.getLock(name);
            case "fair" -> client.getFairLock(name);
            case "fenced" -> client.getFencedLock(name);
            case "read" -> client.getReadWriteLock(name).readLock();
            case "write" -> client.getReadWriteLock(name).writeLock();
            default -> throw new IllegalArgumentException("no such type of lock: " + type);
        });
    }

    /** Without `lease_ms` the watchdog renews the lock; without `wait_ms` there is one attempt. */
    private void addLocks() {
        operations.put("lock.owner", args -> clientOf(args).getId() + ":" + Thread.currentThread().getId());
        operations.put("lock.lock", args -> {
            lockOf(args).lock(args.number("lease_ms", -1), MILLISECONDS);
            return null;
        });
        operations.put("lock.try_lock", args -> args.has("wait_ms") || args.has("lease_ms")
                ? lockOf(args).tryLock(args.number("wait_ms", 0), args.number("lease_ms", -1), MILLISECONDS)
                : lockOf(args).tryLock());
        operations.put("lock.unlock", args -> {
            lockOf(args).unlock();
            return null;
        });
        operations.put("lock.force_unlock", args -> lockOf(args).forceUnlock());
        operations.put("lock.is_locked", args -> lockOf(args).isLocked());
        operations.put("lock.is_held", args -> lockOf(args).isHeldByCurrentThread());
        operations.put("lock.has_sleeper", args -> Thread.getAllStackTraces().values().stream()
                .anyMatch(Driver::sleepsInSemaphore));
        operations.put("lock.hold_count", args -> lockOf(args).getHoldCount());
        operations.put("lock.ttl_ms", args -> lockOf(args).remainTimeToLive());
        operations.put("lock.count", args -> {
            RBucket<String> counter = clientOf(args).getBucket(args.text("counter"), StringCodec.INSTANCE);
            for (int i = 0; i < args.count("times"); i++) {
                lockOf(args).lock();
                try {
                    counter.set(String.valueOf(Long.parseLong(counter.get()) + 1));
                } finally {
                    lockOf(args).unlock();
                }
            }
            return null;
        });
    }

    /** Whether a thread with this stack waits for a message that a lock is free. */
    private static boolean sleepsInSemaphore(StackTraceElement[] stack) {
        return stack.length > 0
                && stack[0].getMethodName().equals("park")
                && Arrays.stream(stack).anyMatch(call -> call.getClassName().equals(Semaphore.class.getName()));
    }

    /** For the type "fenced" only: these return the token, or null if the lock was refused. */
    private void addFencedLocks() {
        operations.put("fenced.lock", args ->
                ((RFencedLock) lockOf(args)).lockAndGetToken(args.number("lease_ms", -1), MILLISECONDS));
        operations.put("fenced.try_lock", args -> ((RFencedLock) lockOf(args))
                .tryLockAndGetToken(args.number("wait_ms", 0), args.number("lease_ms", -1), MILLISECONDS));
        operations.put("fenced.token", args -> ((RFencedLock) lockOf(args)).getToken());
    }

    /** RSemaphore; `count` is 1 unless given. */
    private void addSemaphores() {
        operations.put("semaphore.set", args ->
                clientOf(args).getSemaphore(args.text("name")).trySetPermits(args.count("count")));
        operations.put("semaphore.acquire", args -> {
            clientOf(args).getSemaphore(args.text("name")).acquire(args.count("count"));
            return null;
        });
        operations.put("semaphore.try_acquire", args -> clientOf(args)
                .getSemaphore(args.text("name"))
                .tryAcquire(args.count("count"), Duration.ofMillis(args.number("wait_ms", 0))));
        operations.put("semaphore.release", args -> {
            clientOf(args).getSemaphore(args.text("name")).release(args.count("count"));
            return null;
        });
        operations.put("semaphore.add", args -> {
            clientOf(args).getSemaphore(args.text("name")).addPermits(args.count("count"));
            return null;
        });
        operations.put("semaphore.drain", args -> clientOf(args).getSemaphore(args.text("name")).drainPermits());
        operations.put("semaphore.available", args ->
                clientOf(args).getSemaphore(args.text("name")).availablePermits());
    }

    /** RPermitExpirableSemaphore; a permit is named by its id. Without `lease_ms` it does not expire. */
    private void addPermits() {
        operations.put("permits.set", args -> clientOf(args)
                .getPermitExpirableSemaphore(args.text("name"))
                .trySetPermits(args.count("count")));
        operations.put("permits.acquire", args -> clientOf(args)
                .getPermitExpirableSemaphore(args.text("name"))
                .acquire(args.number("lease_ms", -1), MILLISECONDS));
        operations.put("permits.try_acquire", args -> clientOf(args)
                .getPermitExpirableSemaphore(args.text("name"))
                .tryAcquire(args.number("wait_ms", 0), args.number("lease_ms", -1), MILLISECONDS));
        operations.put("permits.release", args -> clientOf(args)
                .getPermitExpirableSemaphore(args.text("name"))
                .tryRelease(args.text("permit")));
        operations.put("permits.renew", args -> clientOf(args)
                .getPermitExpirableSemaphore(args.text("name"))
                .updateLeaseTime(args.text("permit"), args.number("lease_ms"), MILLISECONDS));
        operations.put("permits.available", args ->
                clientOf(args).getPermitExpirableSemaphore(args.text("name")).availablePermits());
    }

    /** RCountDownLatch. */
    private void addLatches() {
        operations.put("latch.set", args ->
                clientOf(args).getCountDownLatch(args.text("name")).trySetCount(args.count("count")));
        operations.put("latch.count_down", args -> {
            clientOf(args).getCountDownLatch(args.text("name")).countDown();
            return null;
        });
        operations.put("latch.await", args -> clientOf(args)
                .getCountDownLatch(args.text("name"))
                .await(args.number("wait_ms"), MILLISECONDS));
        operations.put("latch.count", args -> clientOf(args).getCountDownLatch(args.text("name")).getCount());
    }
}
