#!/bin/sh
# Generates the certificates and secrets for a secured cluster. Requires OpenSSL 3.
#
#     deploy/certificates.sh n1,192.0.2.1 n2,192.0.2.2 n3,192.0.2.3
#
# Each argument lists every name and address of one node, separated by commas. The first name is
# also the output directory. The RAFTMQ_CLUSTER_NODES form, `n1:192.0.2.1:7651`, is accepted too.
#
#     ca.key                                store it safely; the nodes do not need it
#     n1/ca.crt n1/tls.crt n1/tls.key       the CA, the node's certificate and its key
#     n1/cluster.secret n1/admin.password   identical for all nodes
#
# Run the script again to renew certificates or add a node. The CA, secret and password are reused,
# and an existing node directory always keeps its own secret and password.
set -eu

usage() {
  [ $# -eq 0 ] || echo "$0: '$1' is not a valid name or address" >&2
  echo "usage: $0 NAME[,ADDRESS...]..., for example n1,192.0.2.1 n2,192.0.2.2" >&2
  exit 2
}

# Normalize the arguments: nodes are separated by spaces, and a node's names by commas.
nodes=
set -f
for word; do
  case $word in '' | *[[:space:]]*) usage "$word" ;; esac
  names=
  for name in $(echo "$word" | tr , ' '); do
    entry=$(echo "$name" | sed -nE 's/^([^]:[]+):(\[[^][]+\]|[^]:[]+):[0-9]+$/\1 \2/p')
    if [ -n "$entry" ]; then  # a RAFTMQ_CLUSTER_NODES entry starts a new node
      nodes="$nodes $names"
      names=${entry% *}
      name=${entry#* }
    fi
    name=${name#[}
    name=${name%]}
    case $name in
      *:*:*) case $name in *[!0-9A-Fa-f:.]*) usage "$name" ;; esac ;;
      *[!A-Za-z0-9._-]* | .*) usage "$name" ;;
    esac
    [ "$names" = "$name" ] || names=$names${names:+,}$name
  done
  nodes="$nodes $names"
done
[ -n "${nodes# }" ] || usage
case $(openssl version 2>&1) in
  "OpenSSL "[3-9]*) ;;
  *) echo "$0 requires OpenSSL 3 or newer; found: $(openssl version 2>&1)" >&2; exit 1 ;;
esac
umask 077

certificate() {
  openssl req -x509 "$@" 2>openssl.log || { cat openssl.log >&2; exit 1; }
  rm openssl.log
}
new="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"

# Python 3.13 and some other clients accept a CA only if it has a keyUsage extension.
authority() {
  certificate "$@" -days 3650 -subj "/CN=RaftMQ CA" \
    -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign,cRLSign
}
if ! [ -e ca.key ]; then
  authority $new -keyout ca.key -out ca.crt
elif openssl x509 -in ca.crt -noout -subject | grep -q "CN *= *RaftMQ CA$" &&
  ! openssl x509 -in ca.crt -noout -ext keyUsage 2>/dev/null | grep -q "Certificate Sign"; then
  # Reuse the subject and key, so that issued certificates and copies of the old CA file stay valid.
  authority -key ca.key -out ca.new
  sed '1,/-----END CERTIFICATE-----/d' ca.crt >>ca.new
  mv ca.new ca.crt
  echo "ca.crt was reissued: copy it to clients on Python 3.13 or newer; others can keep the old one"
fi
[ -e cluster.secret ] || openssl rand -base64 24 >cluster.secret
[ -e admin.password ] || openssl rand -hex 12 >admin.password

for node in $nodes; do
  folder=${node%%,*}
  names=IP:127.0.0.1,DNS:localhost
  for name in $(echo "$node" | tr , ' '); do
    case $name in
      *:*) names=$names,IP:$name ;;
      *[!0-9.]*) names=$names,DNS:$name ;;
      *) names=$names,IP:$name ;;
    esac
  done
  made="created $folder/"
  [ ! -e "$folder/tls.crt" ] || made="renewed $folder/tls.crt and $folder/tls.key"
  mkdir -p "$folder"
  certificate $new -CA ca.crt -CAkey ca.key -days 365 -subj "/CN=$folder" \
    -addext "subjectAltName=$names" -addext basicConstraints=critical,CA:FALSE \
    -addext keyUsage=critical,digitalSignature -addext extendedKeyUsage=serverAuth,clientAuth \
    -keyout "$folder/tls.key" -out "$folder/tls.crt"
  cp ca.crt "$folder"
  for secret in cluster.secret admin.password; do
    [ -e "$folder/$secret" ] || cp "$secret" "$folder"
  done
  chmod 644 ca.crt "$folder/ca.crt" "$folder/tls.crt"
  echo "$made"
done
