#!/bin/sh
# Writes the test certificates that rcgen cannot make, each with its key. Needs OpenSSL 3.0 or 3.1 for version 1.
set -e
cd "$(dirname "$0")"
p256="ec -pkeyopt ec_paramgen_curve:P-256"
p521="ec -pkeyopt ec_paramgen_curve:P-521"
openssl req -x509 -newkey $p521 -nodes -sha512 -days 36500 -subj /CN=ca -keyout ca.key -out ca.pem

# Name, key type, extensions, further options for signing.
issue() {
    openssl req -newkey $2 -nodes -subj "/CN=$1" -keyout key -out request
    printf '%b' "$3" > extensions
    openssl x509 -req -in request -CA ca.pem -CAkey ca.key -days 36500 -sha512 ${3:+-extfile extensions} $4 -out "$1.pem"
    if [ "$1" = no-public-part ]; then openssl ec -in key -no_public; else cat key; fi >> "$1.pem"
}
host="subjectAltName=IP:127.0.0.1"
issue p521 "$p521" "$host"
issue rsa-2560-e3 "rsa:2560 -pkeyopt rsa_keygen_pubexp:3" "$host"
issue no-public-part "$p256" "$host"
issue policies ed25519 "$host\ncertificatePolicies=critical,1.2.3\nextendedKeyUsage=anyExtendedKeyUsage"
issue version-1 rsa:2048 ""
issue sha1 "$p256" "$host" -sha1
rm ca.key key request extensions
