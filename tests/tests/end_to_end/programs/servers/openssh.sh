mkdir -m 755 /run/sshd
# An account that exists only in this mount namespace, so that logins read no profile of the machine.
cat >passwd <<END
root:*:0:0::$PWD:/bin/sh
sshd:*:65534:65534::/run/sshd:/usr/sbin/nologin
END
mount --bind passwd /etc/passwd
cat >sshd_config <<END
ListenAddress 0.0.0.0:$PORT
HostKey $PWD/../host_key
AuthorizedKeysFile $PWD/../user_key.pub
AuthenticationMethods publickey
StrictModes no
MaxStartups 200
# The default key exchange costs several times the CPU time.
KexAlgorithms ecdh-sha2-nistp256
END
# From version 9.8, sshd blocks clients that disconnect after its greeting.
if sshd -T -f sshd_config | grep -q '^persourcepenalties'; then
    echo 'PerSourcePenalties no' >>sshd_config
fi
/usr/sbin/sshd -D -e -f "$PWD/sshd_config"
