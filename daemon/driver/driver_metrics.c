/* The Prometheus endpoint, fed by the answers that seqctl gets. */
#include "daemon/base/err.h"
#include "daemon/driver/driver_private.h"
#include "proto/metrics.h"

#define SCRAPE_DEADLINE_MS 10000 /* Prometheus' default scrape timeout */

static void driver_on_scrape(void *ctx, FILE *out)
{
    for (size_t i = 0; i < METRICS_QUESTIONS; i++) {
        Seqsync__Admin__Request request = SEQSYNC__ADMIN__REQUEST__INIT;
        Seqsync__Admin__Answer answer = SEQSYNC__ADMIN__ANSWER__INIT;

        request.question = metrics_questions[i];
        driver_admin_ops.on_request(ctx, &request, &answer);
        metrics_write(out, &answer);
    }
}

int driver_open_metrics(struct driver *driver, char *ret_text, size_t size)
{
    const struct metrics_port_config metrics = {.loop = driver->loop,
                                                .listen = driver->config->metrics_listen,
                                                .deadline_ms = SCRAPE_DEADLINE_MS,
                                                .on_scrape = driver_on_scrape,
                                                .ctx = driver};

    if (metrics.listen[0] == '\0') {
        return 0;
    }
    return err_trace(metrics_port_open(&metrics, &driver->metrics_port, ret_text, size));
}
