// The launcher of confined.py, which defines the three paths. It applies the compiled filter at
// FILTER_PATH, sends the filter's listener to SOCKET_PATH, and becomes the program at BINARY_PATH.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/un.h>
#include <unistd.h>

// PR_SET_MDWE and its flag, which older headers lack. systemd uses them since version 254.
enum { SET_MDWE = 65, REFUSE_EXEC_GAIN = 1 };

static long check(long result, const char *what) {
  if (result < 0) {
    perror(what);
    exit(126);
  }
  return result;
}

// Applies the filter, and returns the descriptor on which the kernel reports denied calls.
static int apply_filter(void) {
  static struct sock_filter instructions[BPF_MAXINSNS];
  int file = check(open(FILTER_PATH, O_RDONLY | O_CLOEXEC), FILTER_PATH);
  long bytes = check(read(file, instructions, sizeof instructions), FILTER_PATH);
  struct sock_fprog program = {.len = bytes / sizeof *instructions, .filter = instructions};

  // Linux has this option since 6.3.
  if (prctl(SET_MDWE, REFUSE_EXEC_GAIN, 0L, 0L, 0L) < 0 && errno != EINVAL) {
    check(-1, "PR_SET_MDWE");
  }
  check(prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L), "PR_SET_NO_NEW_PRIVS");
  return check(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program), "seccomp");
}

static void send_listener(int listener) {
  struct sockaddr_un address = {.sun_family = AF_UNIX, .sun_path = SOCKET_PATH};
  struct iovec payload = {.iov_base = "x", .iov_len = 1};
  union {
    struct cmsghdr header;
    char bytes[CMSG_SPACE(sizeof listener)];
  } control = {.header = {.cmsg_len = CMSG_LEN(sizeof listener), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS}};
  memcpy(CMSG_DATA(&control.header), &listener, sizeof listener);

  struct msghdr message = {
      .msg_name = &address,
      .msg_namelen = sizeof address,
      .msg_iov = &payload,
      .msg_iovlen = 1,
      .msg_control = &control,
      .msg_controllen = sizeof control,
  };
  int sender = check(socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0), "socket");
  check(sendmsg(sender, &message, 0), SOCKET_PATH);
}

int main(int, char **arguments) {
  send_listener(apply_filter());
  check(execv(BINARY_PATH, arguments), BINARY_PATH);
}
