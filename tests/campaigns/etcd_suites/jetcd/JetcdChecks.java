import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.WatchOption;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;

/** Uses the nodes whose URLs are the arguments as jetcd's programs do. Exits with 1 at the first failure. */
public class JetcdChecks {
    static final int PATIENCE_S = 60; // only against a hang
    static final int WATCHES = 200;
    // jetcd's `watch` returns before its request is sent, so the put can leave the client first.
    static final int MISSED_MAX = WATCHES / 50;

    public static void main(String[] urls) {
        try {
            for (String url : urls) {
                try (Client client = Client.builder().endpoints(url).build()) {
                    closedWatchesFreeTheirSlots(client, bytes(url + "/closed"));
                    // 0.7 sets a stream's handler after sending its request, and can lose the first responses.
                    if (!System.getProperty("version").startsWith("0.7.")) {
                        aWatchReportsTheNextPut(client, url + "/watch/");
                    }
                    aLockPassesToItsWaiter(client, bytes(url + "/lock"));
                    anObserverSeesEachLeader(client, bytes(url + "/election"));
                }
                System.out.println(url + ": passed");
            }
        } catch (Exception | AssertionError failure) {
            failure.printStackTrace();
            System.exit(1);
        }
        System.exit(0); // jetcd's threads would keep the process alive.
    }

    static void closedWatchesFreeTheirSlots(Client client, ByteSequence key) throws Exception {
        int watches = 10 * Integer.getInteger("slots");
        for (int number = 0; number < watches; number++) {
            BlockingQueue<Object> seen = new LinkedBlockingQueue<>();
            Watch.Listener listener = Watch.listener(
                response -> seen.add("event"), (Throwable error) -> seen.add(error));
            try (Watch.Watcher watcher = client.getWatchClient().watch(key, listener)) {
                long deadline = System.nanoTime() + SECONDS.toNanos(PATIENCE_S);
                while (seen.isEmpty() && System.nanoTime() < deadline) {
                    await(client.getKVClient().put(key, key));
                }
                expect("event", seen.poll());
            }
        }
        await(client.getLeaseClient().keepAliveOnce(lease(client)));
        System.out.printf("%d watches were opened and closed%n", watches);
    }

    static void aWatchReportsTheNextPut(Client client, String prefix) throws Exception {
        int missed = 0;
        for (int number = 0; number < WATCHES; number++) {
            ByteSequence key = bytes(prefix + number);
            await(client.getKVClient().put(key, bytes("before")));
            BlockingQueue<String> seen = new LinkedBlockingQueue<>();
            Watch.Listener listener = Watch.listener(response -> {
                if (response.isCreatedNotify()) {
                    seen.add("created");
                }
                response.getEvents().forEach(event -> seen.add(text(event.getKeyValue().getValue())));
            });
            WatchOption option = WatchOption.builder().withCreateNotify(true).build();
            try (Watch.Watcher watcher = client.getWatchClient().watch(key, option, listener)) {
                await(client.getKVClient().put(key, bytes("next")));
                expect("created", seen.poll(PATIENCE_S, SECONDS));
                await(client.getKVClient().put(key, bytes("last")));
                String first = seen.poll(PATIENCE_S, SECONDS);
                boolean isReported = "next".equals(first);
                missed += isReported ? 0 : 1;
                expect("last", isReported ? seen.poll(PATIENCE_S, SECONDS) : first);
            }
        }
        System.out.printf("%d of %d new watches missed the next put%n", missed, WATCHES);
        expect(true, missed <= MISSED_MAX);
    }

    static void aLockPassesToItsWaiter(Client client, ByteSequence name) throws Exception {
        var locks = client.getLockClient();
        var held = await(locks.lock(name, lease(client)));
        long secondLease = lease(client);
        var second = locks.lock(name, secondLease);
        awaitKeys(client, name, 2);
        var third = locks.lock(name, lease(client));
        awaitKeys(client, name, 3);
        expect(false, second.isDone());

        await(locks.unlock(held.getKey()));
        await(second);
        expect(false, third.isDone());
        await(client.getLeaseClient().revoke(secondLease));
        await(locks.unlock(await(third).getKey()));
    }

    static void anObserverSeesEachLeader(Client client, ByteSequence name) throws Exception {
        Election election = client.getElectionClient();
        var first = await(election.campaign(name, lease(client), bytes("first")));
        BlockingQueue<String> seen = new LinkedBlockingQueue<>();
        election.observe(name, new Election.Listener() {
            public void onNext(LeaderResponse response) {
                seen.add(text(response.getKv().getValue()));
            }

            public void onError(Throwable error) {
                seen.add(error.toString());
            }

            public void onCompleted() {
                seen.add("completed");
            }
        });
        expect("first", seen.poll(PATIENCE_S, SECONDS));

        var second = election.campaign(name, lease(client), bytes("second"));
        awaitKeys(client, name, 2);
        await(election.proclaim(first.getLeader(), bytes("proclaimed")));
        expect("proclaimed", seen.poll(PATIENCE_S, SECONDS));
        expect(false, second.isDone());

        await(election.resign(first.getLeader()));
        await(second);
        expect("second", seen.poll(PATIENCE_S, SECONDS));
        expect("second", text(await(election.leader(name)).getKv().getValue()));
    }

    /** Each holder and each waiter has a key under the name. */
    static void awaitKeys(Client client, ByteSequence name, int count) throws Exception {
        GetOption prefix = GetOption.builder().isPrefix(true).build();
        long deadline = System.nanoTime() + SECONDS.toNanos(PATIENCE_S);
        while (await(client.getKVClient().get(name, prefix)).getCount() != count) {
            expect(true, System.nanoTime() < deadline);
        }
    }

    static long lease(Client client) throws Exception {
        return await(client.getLeaseClient().grant(10 * PATIENCE_S)).getID();
    }

    static <T> T await(Future<T> future) throws Exception {
        return future.get(PATIENCE_S, SECONDS);
    }

    static void expect(Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    static String text(ByteSequence bytes) {
        return bytes.toString(UTF_8);
    }
}
