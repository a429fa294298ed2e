/* How a rank of api_worker errs in mode "disorder". */
#ifndef SEQSYNC_TESTS_INTEGRATION_API_DISORDER_H
#define SEQSYNC_TESTS_INTEGRATION_API_DISORDER_H

enum disorder {
    DISORDER_OTHER_LAYER = 1,
    DISORDER_NO_BACKWARD,
    DISORDER_COMMITS, /* before the others have finished their layers */
    DISORDER_STALLS,  /* before it publishes */
    DISORDER_HOLDS,   /* and never releases */
};

#endif
