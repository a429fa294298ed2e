#include "client/lib/session_private.h"

struct seqsync_session *seqsync_step_session(const struct seqsync_step *step)
{
    return step != NULL ? step->session : NULL;
}
