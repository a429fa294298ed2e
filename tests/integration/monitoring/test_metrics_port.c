/* The HTTP endpoint with good, slow and broken clients, all in one thread. */
#include "daemon/net/metrics/metrics_port.h"
#include "tests/integration/monitoring/loopback.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <string.h>
#include <unistd.h>

#define GET "GET /metrics HTTP/1.1\r\nHost: test\r\n\r\n"
#define NEVER_MS 3600000
#define SOON_NS (20000 * LOOP_NS_PER_MS)

static uv_loop_t loop;
static struct metrics_port *port;
static int number;
static int padding;
static char why[256];

static void on_scrape(void *ctx, FILE *out)
{
    (void)ctx;
    (void)fprintf(out, "answer 42\n%*s", padding, "");
}

static int open_on(const char *host, uint32_t deadline_ms, struct metrics_port **ret)
{
    char listen[64];
    const struct metrics_port_config config = {
        .loop = &loop, .listen = listen, .deadline_ms = deadline_ms, .on_scrape = on_scrape};

    (void)snprintf(listen, sizeof(listen), "%s:%d", host, number);
    return metrics_port_open(&config, ret, why, sizeof(why));
}

static int start(void **state)
{
    (void)state;
    number = loopback_free_port();
    padding = 0;
    return uv_loop_init(&loop);
}

static int stop(void **state)
{
    (void)state;
    metrics_port_close(port);
    uv_run(&loop, UV_RUN_DEFAULT);
    return uv_loop_close(&loop);
}

/* Runs the loop until the server closes @fd, sending @drip meanwhile. Returns what came first. */
static const char *response_of(int fd, const char *drip)
{
    static char text[1024];
    const uint64_t deadline_ns = loop_now_ns() + SOON_NS;
    size_t used = 0;

    for (;;) {
        const ssize_t got = recv(fd, text + used, sizeof(text) - 1 - used, MSG_DONTWAIT);
        if (got == 0 || (got < 0 && errno != EAGAIN)) {
            break;
        }
        used += got > 0 ? (size_t)got : 0;
        assert_true(loop_now_ns() < deadline_ns);
        (void)send(fd, drip, strlen(drip), MSG_NOSIGNAL);
        uv_run(&loop, UV_RUN_NOWAIT);
        usleep(1000);
    }
    close(fd);
    text[used] = '\0';
    return text;
}

static void expect(const char *request, const char *wanted)
{
    const char *response = response_of(loopback_send(number, request), "");

    if (strstr(response, wanted) == NULL) {
        fail_msg("no \"%s\" in: %s", wanted, response);
    }
}

static void only_get_and_head_of_metrics_are_served(void **state)
{
    (void)state;
    assert_int_equal(open_on("localhost", NEVER_MS, &port), 0);
    expect(GET, "\r\n\r\nanswer 42\n");
    expect(GET, "Content-Type: text/plain; version=0.0.4");
    expect("HEAD /metrics?x=1 HTTP/1.0\r\n\r\n", "Content-Length: 10\r\n");
    expect("GET / HTTP/1.0\r\n\r\n", " 404 ");
    expect("POST /metrics HTTP/1.1\r\nHost: test\r\nContent-Length: 99999999\r\n\r\n", " 405 ");
    assert_null(strstr(response_of(loopback_send(number, "\x16\x03\x01\r\n\r\n"), ""), "answer"));
    close(loopback_send(number, GET));
    expect(GET, "answer 42");
}

static void a_client_that_drips_meets_the_deadline(void **state)
{
    (void)state;
    assert_int_equal(open_on("127.0.0.1", 100, &port), 0);
    assert_string_equal(response_of(loopback_send(number, "GET /metrics HTTP/1.1\r\nX: "), "x"),
                        "");
}

static void idle_clients_make_room_for_a_scrape(void **state)
{
    int idle[METRICS_PORT_CONNECTIONS_MAX + 4];

    (void)state;
    assert_int_equal(open_on("127.0.0.1", NEVER_MS, &port), 0);
    for (size_t i = 0; i < sizeof(idle) / sizeof(idle[0]); i++) {
        idle[i] = loopback_send(number, "");
    }
    expect(GET, "answer 42");
    assert_string_equal(response_of(idle[0], ""), "");
    for (size_t i = 1; i < sizeof(idle) / sizeof(idle[0]); i++) {
        close(idle[i]);
    }
}

/* A blocking write would hang this test, which is the loop's only thread. */
static void a_client_that_does_not_read_holds_up_nobody(void **state)
{
    char byte;

    (void)state;
    assert_int_equal(open_on("127.0.0.1", NEVER_MS, &port), 0);
    padding = 16 << 20;
    const int fd = loopback_send(number, GET);
    while (recv(fd, &byte, 1, MSG_DONTWAIT) < 0) {
        uv_run(&loop, UV_RUN_ONCE);
    }
    padding = 0;
    expect(GET, "answer 42");
    close(fd);
}

static void a_port_in_use_is_named(void **state)
{
    struct metrics_port *second = NULL;
    char wanted[96];

    (void)state;
    assert_int_equal(open_on("127.0.0.1", NEVER_MS, &port), 0);
    assert_int_equal(open_on("127.0.0.1", NEVER_MS, &second), -EADDRINUSE);
    metrics_port_close(second);
    (void)snprintf(wanted, sizeof(wanted),
                   "[metrics] listen = 127.0.0.1:%d: Address already in use", number);
    assert_string_equal(why, wanted);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(only_get_and_head_of_metrics_are_served, start, stop),
        cmocka_unit_test_setup_teardown(a_client_that_drips_meets_the_deadline, start, stop),
        cmocka_unit_test_setup_teardown(idle_clients_make_room_for_a_scrape, start, stop),
        cmocka_unit_test_setup_teardown(a_client_that_does_not_read_holds_up_nobody, start, stop),
        cmocka_unit_test_setup_teardown(a_port_in_use_is_named, start, stop),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
