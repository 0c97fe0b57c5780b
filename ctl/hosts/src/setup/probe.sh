# Prints each address at which a TCP port is neither open nor refused, as blocked=ADDRESS. Changes nothing.
#
#   probe.sh PORT ADDRESS...
port=$1
shift
command -v bash >/dev/null 2>&1 || exit 0
for address; do
  # shellcheck disable=SC2016 # expanded by bash
  if ! error=$(LC_ALL=C timeout 5 bash -c ': <"/dev/tcp/$0/$1"' "$address" "$port" 2>&1); then
    case $error in *refused*) ;; *) echo "blocked=$address" ;; esac
  fi &
done
wait
