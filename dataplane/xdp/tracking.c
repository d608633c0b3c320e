/* The programs of `flows.c` with service flows. Those programs continue in these once they are loaded, and a
 * parent's in those of a guest. They are a separate object because they need a conntrack table as a BPF array, and take
 * five to ten times as long to verify. */
#define HAS_SERVICE_FLOWS
#include "flows.c"
