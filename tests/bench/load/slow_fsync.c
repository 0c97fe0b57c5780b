// Usage: slow_fsync MILLISECONDS PROGRAM [ARGUMENT...]
//
// Runs PROGRAM and delays each of its fsync and fdatasync calls, using seccomp notifications (Linux 5.19).
// A preloaded library would not reach etcd, which is written in Go. strace would slow down every system
// call of each thread that has not synced yet, and so penalise a program with a dedicated writer thread.

#define _GNU_SOURCE
#include <err.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

// Number of syncs that can be delayed concurrently.
enum { THREADS = 8 };

static int listener;
static useconds_t delay_us;

static void *delay_syncs(void *unused) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) continue;
        usleep(delay_us);
        struct seccomp_notif_resp resume = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &resume);
    }
    return unused;
}

int main(int argc, char **argv) {
    if (argc < 3) errx(2, "usage: slow_fsync MILLISECONDS PROGRAM [ARGUMENT...]");
    delay_us = atoi(argv[1]) * 1000;

    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    // Without the second flag, Go's preemption signal would restart the delay.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) err(1, "prctl");
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (listener < 0) err(1, "seccomp");

    pid_t supervisor = fork();
    if (supervisor < 0) err(1, "fork");
    if (supervisor > 0) {
        execvp(argv[2], argv + 2);
        err(1, "%s", argv[2]);
    }
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    pthread_t thread;
    for (int i = 1; i < THREADS; i++) pthread_create(&thread, NULL, delay_syncs, NULL);
    delay_syncs(NULL);
}
