# One server per port. $PORT is the last to start, so all are ready when it answers.
for port in $(seq "$LAST_PORT" -1 "$PORT"); do
    dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --pid-file --port="$port" \
        --txt-record="server.test,laddr=$ADDRESS:$port" --txt-record="$port.test,laddr=$ADDRESS:$port"
done
