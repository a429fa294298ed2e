/* The loss over a rank's own tokens: a sum and how many values it is of. Only the daemon divides.
 */
#ifndef SEQSYNC_CLIENT_TRAINER_LOSS_H
#define SEQSYNC_CLIENT_TRAINER_LOSS_H

#include <stdint.h>

struct loss {
    double sum;      /* squared errors of clean values, or nats of the bytes that follow */
    double velocity; /* of video: squared errors of the velocity, which are those of clean / t^2 */
    int64_t count;   /* values summed */
};

#endif
