/* Messages to the AF_UNIX datagram sockets of systemd and of launchers. Any thread. */
#ifndef SEQSYNC_HOST_DATAGRAM_H
#define SEQSYNC_HOST_DATAGRAM_H

/* Sends @text to @path, which is absolute or "@" and an abstract name. 0 or a negative errno. */
int datagram_send(const char *path, const char *text);

#endif
