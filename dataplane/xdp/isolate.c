/* The tc program of a device that only heddle uses. Ingress programs run after the packet sockets, so heddle has its copy of the frame. */
#include "tc.h"

/* Unlike TC_DROP, this is not reported as a lost packet. */
enum { TC_STOLEN = 4 };

SECTION("classifier") int heddle_isolate(void)
{
    return TC_STOLEN;
}
