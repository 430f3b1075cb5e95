import java.util.Scanner;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;

/** Takes servers and a path. Each line of input is "release", or the seconds to wait for the lock. */
public class Mutex {
    public static void main(String[] arguments) throws Exception {
        try (var client = CuratorFrameworkFactory.newClient(arguments[0], new RetryOneTime(100))) {
            client.start();
            var mutex = new InterProcessMutex(client, arguments[1]);
            var input = new Scanner(System.in);
            while (input.hasNextLine()) {
                String line = input.nextLine();
                if (line.equals("release")) {
                    mutex.release();
                    System.out.println("released");
                } else {
                    System.out.println(mutex.acquire(Long.parseLong(line), TimeUnit.SECONDS));
                }
            }
        }
    }
}
