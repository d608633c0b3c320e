mount -t tmpfs tmpfs /var/lib/nginx
cat >nginx.conf <<END
daemon off;
user root;
events {}
http {
    access_log off;
    sendfile on;
    client_max_body_size 0;
    server {
        listen $PORT;
        root $PWD;
        dav_methods PUT;
        location = / {
            return 200 "addr=\$remote_addr:\$remote_port laddr=\$server_addr:\$server_port\n";
        }
    }
}
END
nginx -e stderr -c "$PWD/nginx.conf"
