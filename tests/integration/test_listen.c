/* Two hosts, set up by --init-cluster, where node-b does not simply listen on its member's host. */
#include "tests/support/cluster.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <stdio.h>
#include <stdlib.h>

#define HOSTS 2
#define SOON_MS 30000

static struct cluster cluster;

/* Starts @script on @host, in the test's folder and in a mount namespace; $0 is seqsyncd. */
static struct proc *start(uint32_t host, const char *script)
{
    char program[TMP_PATH_MAX];
    const char *const argv[] = {
        "unshare", "--mount", "sh", "-ec", script, cluster_program("seqsyncd", program), NULL};

    return proc_start(&(struct proc_options){.argv = argv,
                                             .environment = (const char *[]){cluster.mark, NULL},
                                             .netns = netns_host(cluster.netns, host),
                                             .folder = cluster.tmp.path});
}

static void run(uint32_t host, const char *script)
{
    struct proc *proc = start(host, script);
    int status = -1;

    if (!proc_wait_exit(proc, SOON_MS, &status) || status != 0) {
        fail_msg("%s: %s", script, proc_err(proc));
    }
    proc_free(proc);
}

/* Starts the daemon of @host with @hosts as its hosts file. */
static void start_daemon(uint32_t host, const char *hosts, const char *listen)
{
    char script[1024];

    (void)snprintf(script, sizeof(script),
                   "n=node-%c; printf '%s' > $n.hosts; mount --bind $n.hosts /etc/hosts;"
                   "export SEQSYNC_PEERS_LISTEN='%s' SEQSYNC_NODE_RUNTIME_DIR=$PWD"
                   " SEQSYNC_NODE_WORKER_SOCKET=$PWD/$n.sock"
                   " SEQSYNC_NODE_ADMIN_ENDPOINT=ipc://$PWD/$n.admin;"
                   "\"$0\" --config $n/seqsync.conf --install-node $n.node;"
                   "exec \"$0\" --config $n/seqsync.conf",
                   'a' + (int)host, hosts, listen);
    cluster.daemons[host] = start(host, script);
}

/* A job needs the control port and the data ports, in both directions. */
static void expect_job(void)
{
    static const uint32_t nodes[HOSTS] = {0, 1};
    const char *const argv[] = {"scenario_worker", "2", NULL};
    int statuses[HOSTS];

    for (uint32_t host = 0; host < HOSTS; host++) {
        if (!cluster_wait_peers(&cluster, host, 1, SOON_MS)) {
            fail_msg("%s\n%s", proc_err(cluster.daemons[0]), proc_err(cluster.daemons[1]));
        }
    }
    cluster_run(&cluster, "job", argv, HOSTS, nodes);
    assert_true(cluster_wait(&cluster, SOON_MS, statuses));
    for (uint32_t rank = 0; rank < HOSTS; rank++) {
        if (statuses[rank] != 0) {
            fail_msg("%s", proc_out(cluster.workers[rank]));
        }
    }
    cluster_clear_workers(&cluster);
}

static int setup(void **state)
{
    char why[256];

    (void)state;
    cluster = (struct cluster){.nodes = HOSTS,
                               .netns = netns_new(HOSTS, why, sizeof(why)),
                               .patience = "SEQSYNC_TIMEOUT_MS=300000"};
    tmp_make(&cluster.tmp);
    (void)snprintf(cluster.mark, sizeof(cluster.mark), "SEQSYNC_TEST_MARK=%.40s", cluster.tmp.path);
    assert_non_null(cluster.netns);
    run(0, "\"$0\" --init-cluster . node-a=10.77.0.1 node-b -s peers.bulk-stripes=2");
    return 0;
}

static int teardown(void **state)
{
    struct netns *netns = cluster.netns;
    const uint32_t wrong = cluster_stop(&cluster);

    (void)state;
    netns_free(netns);
    return wrong == 0 ? 0 : -1;
}

static void ports_are_forwarded_from_an_address_that_the_node_lacks(void **state)
{
    (void)state;
    if (proc_run((const char *const[]){"sh", "-c", "command -v nft", NULL}, SOON_MS, NULL) != 0) {
        print_message("skipped: nft is not installed\n");
        skip();
    }
    run(0, "ip route add 192.0.2.9 via 10.77.0.2");
    run(1, "nft 'add table ip t; add chain ip t c { type nat hook prerouting priority -100; }';"
           "for i in 0 1 2; do"
           " nft add rule ip t c ip daddr 192.0.2.9 tcp dport 740$i dnat to 10.77.0.2:900$i; done");
    start_daemon(0, "192.0.2.9 node-b", "");
    start_daemon(1, "192.0.2.9 node-b", "0.0.0.0:9000");
    expect_job();
}

static void a_name_that_is_loopback_on_its_own_host_is_served(void **state)
{
    (void)state;
    start_daemon(0, "10.77.0.2 node-b", "");
    start_daemon(1, "127.0.1.1 node-b", "");
    expect_job();
}

/* The node lacks 10.77.0.9, and the peer knows only the last address. */
static void every_address_of_a_name_is_served(void **state)
{
    (void)state;
    run(1, "ip address add fd77::2/64 dev eth0 nodad");
    start_daemon(0, "10.77.0.2 node-b", "");
    start_daemon(1, "fd77::2 node-b\\n127.0.1.1 node-b\\n10.77.0.9 node-b\\n10.77.0.2 node-b", "");
    expect_job();
    run(1, "ss -Hltn > ports; cat ports >&2; test $(wc -l < ports) = 9;"
           "for a in fd77::2 127.0.1.1 10.77.0.2; do test $(grep -cF $a ports) = 3; done");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(ports_are_forwarded_from_an_address_that_the_node_lacks,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(a_name_that_is_loopback_on_its_own_host_is_served, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(every_address_of_a_name_is_served, setup, teardown),
    };
    char why[256];
    struct netns *netns = netns_new(1, why, sizeof(why));

    if (netns == NULL) {
        print_message("skipped: no network namespaces: %s\n", why);
        return 77;
    }
    netns_free(netns);
    return cmocka_run_group_tests(tests, NULL, NULL);
}
