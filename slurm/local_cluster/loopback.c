/* Preloaded into SLURM's daemons, so that a socket for every IPv4 interface is bound to loopback instead.
 *
 * SLURM itself can only bind the address of the host's name, which on many machines is not 127.0.0.1.
 */
#include <netinet/in.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

int bind(int descriptor, const struct sockaddr *address, socklen_t length) {
    struct sockaddr_in own;
    if (length >= sizeof own && address->sa_family == AF_INET) {
        memcpy(&own, address, sizeof own);
        if (own.sin_addr.s_addr == htonl(INADDR_ANY)) {
            own.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
            return syscall(SYS_bind, descriptor, &own, sizeof own);
        }
    }
    return syscall(SYS_bind, descriptor, address, length);
}
