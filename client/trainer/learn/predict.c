#include "client/trainer/learn/predict.h"

#include "client/trainer/model/head.h"

/* With @gradient, the head's bucket, also backward. */
static struct loss rows_loss(struct pass *pass, const struct part *part, const int16_t *labels,
                             float *gradient)
{
    struct loss loss = {0};

    for (struct rows rows = {0}; rows_next(part, &rows);) {
        const int16_t *own = labels + rows.row;
        float *out = head_forward(pass, &rows);

        loss.sum += pass->kernels->cross_entropy(out, own, rows.count, pass->model->outputs);
        for (int64_t i = 0; i < rows.count; i++) {
            loss.count += own[i] >= 0;
        }
        if (gradient) {
            head_backward(pass, &rows, out, gradient);
        }
    }
    return loss;
}

struct loss predict_loss(struct pass *pass, const struct part *part, const int16_t *labels)
{
    return rows_loss(pass, part, labels, NULL);
}

struct loss predict_loss_backward(struct pass *pass, const struct part *part, struct link *link,
                                  const int16_t *labels)
{
    pass_backward_begin(pass, link);
    return rows_loss(pass, part, labels, link->gradients[BUCKET_HEAD(pass->model)]);
}
