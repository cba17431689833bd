#include <dlfcn.h>
#include <pthread.h>

long long locked_ns; /* interpreter_lock.py reads it, and explains the rest */

int pthread_cond_signal(pthread_cond_t *variable)
{
    static int (*signal_it)(pthread_cond_t *);
    static pthread_cond_t *taken;
    static struct timespec since, now;

    if (!signal_it) {
        taken = variable;
        signal_it = dlsym(RTLD_NEXT, "pthread_cond_signal");
    }
    if (variable == taken)
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &since);
    else if ((char *)(variable + 1) + sizeof(pthread_mutex_t) == (char *)taken &&
             !clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now))
        locked_ns += (now.tv_sec - since.tv_sec) * 1000000000LL + now.tv_nsec - since.tv_nsec;
    return signal_it(variable);
}
