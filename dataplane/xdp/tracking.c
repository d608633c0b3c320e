/* The programs of `flows.c` for veths and tunnels, with service flows. Those programs continue in these once they are loaded. They are a
 * separate object because they need the conntrack table as a BPF array, and take five times as long to verify. */
#define HAS_SERVICE_FLOWS
#include "flows.c"
