/* Nodes whose endpoints have names: what a slow name server, or another address, does to them. */
#include "test_peer_port_fixture.h"

#include <arpa/inet.h>
#include <dlfcn.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdatomic.h>
#include <sys/socket.h>

/* What the name server knows: each call of the program and of libzmq comes here. */
static struct {
    atomic_bool silent;      /* about slow.test, */
    atomic_uint asked;       /* of which it was asked so often */
    atomic_uint last_number; /* moving.test is 127.0.0.N */
} server;

int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints,
                struct addrinfo **ret)
{
    int (*real)(const char *, const char *, const struct addrinfo *, struct addrinfo **) = NULL;
    void *symbol = dlsym(RTLD_NEXT, "getaddrinfo");
    char address[32];
    memcpy(&real, &symbol, sizeof(real));
    const bool is_name = hints == NULL || (hints->ai_flags & AI_NUMERICHOST) == 0;
    if (is_name && strcmp(host, "slow.test") == 0) {
        atomic_fetch_add(&server.asked, 1);
        while (atomic_load(&server.silent)) {
            usleep(1000);
        }
        return EAI_AGAIN;
    }
    if (is_name && strcmp(host, "moving.test") == 0) {
        snprintf(address, sizeof(address), "127.0.0.%u", atomic_load(&server.last_number));
        return real(address, service, hints, ret);
    }
    return real(host, service, hints, ret);
}

static int teardown(void **state)
{
    atomic_store(&server.silent, false);
    return fixture_teardown(state);
}

static uint16_t free_port(void)
{
    struct sockaddr_in address = {.sin_family = AF_INET};
    socklen_t length = sizeof(address);
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(bind(fd, (const struct sockaddr *)&address, length), 0);
    assert_int_equal(getsockname(fd, (struct sockaddr *)&address, &length), 0);
    close(fd);
    return ntohs(address.sin_port);
}

static bool was_asked(struct fixture *f, void *ctx)
{
    (void)f;
    (void)ctx;
    return atomic_load(&server.asked) > 0;
}

static bool has_rtt(struct fixture *f, void *ctx)
{
    (void)ctx;
    return peer_port_rtt_ns(f->nodes[0].port, 2) > 0;
}

static void a_name_that_takes_long_delays_no_other_node(void **state)
{
    struct fixture *f = *state;
    atomic_store(&server.silent, true);
    snprintf(f->endpoints[1], sizeof(f->endpoints[1]), "tcp://slow.test:1");
    fixture_open(f, 0, 3);
    fixture_until(f, was_asked, NULL);
    fixture_open(f, 2, 3);
    fixture_until_up(f, 0, 2);
    fixture_until_up(f, 2, 0);
    peer_port_ping(f->nodes[0].port, 2);
    fixture_until(f, has_rtt, NULL);
    fixture_close(f, 0); /* nor the end */
    atomic_store(&server.silent, false);
}

static void a_node_that_comes_back_at_another_address_is_found(void **state)
{
    struct fixture *f = *state;
    atomic_store(&server.last_number, 2);
    snprintf(f->endpoints[1], sizeof(f->endpoints[1]), "tcp://moving.test:%u", free_port());
    fixture_open(f, 0, 2);
    fixture_open(f, 1, 2);
    fixture_until_up(f, 0, 1);
    fixture_close(f, 1);
    fixture_until_count(f, &f->nodes[0].peers[1].lost, 1);
    atomic_store(&server.last_number, 3);
    fixture_open(f, 1, 2);
    fixture_until_count(f, &f->nodes[0].peers[1].up, 2);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(a_name_that_takes_long_delays_no_other_node, fixture_setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(a_node_that_comes_back_at_another_address_is_found,
                                        fixture_setup, teardown),
    };
    if (argc > 1) {
        cmocka_set_test_filter(argv[1]);
    }
    return cmocka_run_group_tests(tests, NULL, NULL);
}
