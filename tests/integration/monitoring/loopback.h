/* TCP on 127.0.0.1 for the tests of the metrics endpoint. Failures fail the test case. */
#ifndef SEQSYNC_TESTS_MONITORING_LOOPBACK_H
#define SEQSYNC_TESTS_MONITORING_LOOPBACK_H

/* A port that was free a moment ago. */
int loopback_free_port(void);

/* Connects and sends @request. Returns the socket. */
int loopback_send(int port, const char *request);

#endif
