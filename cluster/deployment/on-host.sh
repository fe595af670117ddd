#!/bin/sh
# Makes this host match the folder. Run install.sh, which calls this script:
#
#   on-host.sh LISTED_MEMBERS VOTERS FORCE [--restore NEW_CLUSTER_ID [OPTIONS]]
#
# Nothing that the node uses changes until the new files have passed their check, and the cluster can do
# without the node. If a running node then fails with them, the former files come back.
#
# It may use only what `raftkv` 0.2.0 offers, because that can be the release on this host.
set -eu

here=$(cd -- "$(dirname -- "$0")" && pwd)
[ "$(id -u)" = 0 ] || exec sudo sh "$here/on-host.sh" "$@"

name=@NAME@
listed=$1 voters=$2 force=$3
shift 3

etc=/etc/raftkv
staged=/etc/raftkv.staged
former=/etc/raftkv.former
unit=/etc/systemd/system/raftkv.service
data=/var/lib/raftkv
releases=/opt/raftkv
start_seconds=600 # a large journal takes minutes to read, and a new member has to fetch all the data

PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin # where systemd looks for raftkv
umask 022
cd /

say() { echo "$name: $*"; }
refuse() { echo "install.sh: $* Nothing was changed." >&2; exit 2; }
fail() { echo "install.sh: $*" >&2; exit 1; }

main() {
    trap 'rm -rf $staged $former ${unfinished:-}' EXIT
    trap 'exit 1' HUP INT TERM
    create_user
    choose_release
    stage

    own_url=
    for member in $listed; do [ "${member%%=*}" != "$name" ] || own_url=${member#*=}; done
    running=no
    if systemctl --quiet is-active raftkv || probe livez "$own_url"; then running=yes; fi

    if [ "${1:-}" = --restore ]; then
        shift
        check
        restore "$@"
        [ $running = no ] || return 0
        restart
    elif [ $running = yes ] && needs_no_restart; then
        # Only the files are checked, as for a single member. The full check connects to every member, which
        # fails while their certificates are expired.
        check --member "$name=$name:1,$own_url"
        reload
    else
        check
        restart
    fi
}

# The same user id on every host lets the members share a backup directory. With /etc/raftkv as the home
# directory, S3 credentials belong in /etc/raftkv/.aws/credentials.
create_user() {
    set -- --system --user-group --no-create-home --home-dir $etc --shell /bin/false
    id raftkv >/dev/null 2>&1 || useradd "$@" --uid 840 raftkv 2>/dev/null || useradd "$@" raftkv
    install -d -m 750 -o root -g raftkv $etc
    install -d -m 700 -o raftkv -g raftkv $data /var/log/raftkv
}

# Sets $command to the path that systemd runs, and $raftkv to the program that should be there. A wheel gets a
# new virtual environment, because the running node still imports modules from its own.
choose_release() {
    command=$(command -v raftkv) || command=
    raftkv=$command
    set -- "$here"/raftkv-*.whl
    if [ ! -f "$1" ]; then
        [ -n "$command" ] || refuse "$(uname -n) has no raftkv in /usr/local/bin. Install it there first."
        return
    fi
    [ $# -eq 1 ] || refuse "$name's folder has several wheels. Run raftkv init --upgrade again."
    case $command in /usr/local/*) ;; *) command=/usr/local/bin/raftkv ;; esac
    release=$releases/release-$(basename "$1" | cut -d - -f 2)-$(sha256sum <"$1" | cut -c 1-12)
    raftkv=$release/bin/raftkv
    [ -f "$release/complete" ] || install_wheel "$1"
}

# The system's packages are visible for Ceph's binding, which pip can't install.
install_wheel() {
    for python in /usr/bin/python3 python3.14 python3.13 python3.12 python3.11 python3 ""; do
        [ -n "$python" ] || refuse "$(uname -n) needs Python 3.11 or newer."
        ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || break
    done
    say "installing ${1##*/} into $release"
    unfinished=$release
    "$python" -m venv --clear --system-site-packages "$release" ||
        refuse "$python can't create a virtual environment. On Debian: apt-get install python3-venv."
    "$release/bin/python" -m pip install --quiet --disable-pip-version-check --no-warn-conflicts \
        --ignore-installed "$1[s3,otel]" ||
        refuse "pip could not install ${1##*/} for $("$python" --version) ($python) on $(uname -m)."
    sync -f "$release"
    touch "$release/complete"
    unfinished=
}

# Calls a function with the name of each file that belongs in /etc/raftkv.
each_file() {
    for path in "$here"/*; do
        case ${path##*/} in
            install.sh | on-host.sh | raftkv.service | raftkv-*.whl | *.new) ;;
            *) "$1" "${path##*/}" ;;
        esac
    done
}

# Builds a copy of what /etc/raftkv will be, in which the files refer to each other.
stage() {
    rm -rf $staged
    cp -a $etc $staged
    each_file stage_file
    for path in "$staged"/*.toml "$staged"/*.conf; do
        [ ! -f "$path" ] || sed -i "s|$etc/|$staged/|g" "$path"
    done
}

stage_file() { install -m 640 -o root -g raftkv "$here/$1" $staged/ || refuse "$1 can't be installed."; }

check() {
    accepted=yes
    findings=$(runuser -u raftkv -- "$raftkv" serve --config $staged/raftkv.toml --check "$@" 2>&1) ||
        accepted=no
    echo "$findings" | sed "s|$staged/|$etc/|g" >&2
    [ $accepted = yes ] || refuse "Correct $name's folder, and run its install.sh again."
}

restore() {
    if grep -qsF "\"$1\"" $data/identity.json && [ ! -e $data/restore-unfinished ]; then
        say "is restored already"
        return
    fi
    [ $running = no ] || refuse "$name is running. Stop it and empty $data first."
    runuser -u raftkv -- "$raftkv" restore --config $staged/raftkv.toml --new-cluster-id "$@"
}

# A node rereads its certificates and the secret, and the other members' entries matter only to an empty disk.
# If nothing differs at all, the node restarts: raftkv may have been upgraded in another way.
needs_no_restart() {
    [ "$raftkv" -ef "$command" ] && cmp -s "$here/raftkv.service" $unit || return 1
    differs=no must_restart=no
    each_file compare_file
    [ $differs = yes ] && [ $must_restart = no ]
}

compare_file() {
    ! cmp -s "$here/$1" "$etc/$1" || return 0
    differs=yes
    case $1 in
        node.pem | node.key | ca.pem | secret) ;;
        raftkv.toml) [ "$(in_use "$here/$1")" = "$(in_use "$etc/$1")" ] || must_restart=yes ;;
        *) must_restart=yes ;;
    esac
}

in_use() {
    awk -v own="\"$name=" 'index($1, own) == 1 || !/^ *"[^"]*=[^"]*,http[^"]*",$/' "$1" |
        grep -v -e '^join *=' -e '^bootstrap_token_file *='
}

# Health checks need no token. `raftkv probe` takes the address from these variables, and doesn't verify the
# certificate, so an expired one doesn't make a voter look absent.
probe() {
    certificate=
    case $2 in https:*) certificate=$here/node.pem ;; esac
    RAFTKV_OPS_LISTEN='' RAFTKV_API=${2#*://} RAFTKV_TLS_CERT=$certificate RAFTKV_TLS_KEY=$here/node.key \
        "$raftkv" probe "$1" --timeout 5 >/dev/null 2>&1
}

# Sets $serving if any node is ready, and $needed if too few voters are ready without this one.
survey() {
    count=0 others=0 votes=no absent='' serving=no needed=no
    for member in $voters; do
        count=$((count + 1))
        if [ "${member%%=*}" = "$name" ]; then
            votes=yes
        elif probe readyz "${member#*=}"; then
            others=$((others + 1))
        else
            absent="$absent ${member%%=*}"
        fi
    done
    if [ $others -gt 0 ] || { [ $running = yes ] && probe readyz "$own_url"; }; then serving=yes; fi
    # A single member has no alternative to a pause, and a cluster that is down has no quorum to lose.
    case $running-$votes-$serving in
        yes-yes-yes) [ $count -eq 1 ] || [ $others -gt $((count / 2)) ] || needed=yes ;;
    esac
}

check_secret() {
    [ $running = no ] || [ "$force" = yes ] || [ ! -f $etc/secret ] || cmp -s "$here/secret" $etc/secret ||
        grep -v -e '^#' -e '^$' $etc/secret | grep -qxFf - "$here/secret" ||
        refuse "The new secret would cut $name off from the other members. Use raftkv init --rotate-secret" \
            "with the former one, or add --force."
}

reload() {
    check_secret
    was_ready=no
    ! probe readyz "$own_url" || was_ready=yes
    replace_files
    systemctl reload raftkv || true # it fails while the node is starting, which reads the files by itself
    sleep 2                         # a leader that was cut off needs an election timeout to notice
    if [ $was_ready = yes ] && [ "$force" = no ] && ! becomes_ready 30; then
        put_back
        fail "$name was not ready with the new certificates or secret, so it has the former ones again."
    fi
    say "has the new files, and needed no restart"
}

restart() {
    check_secret
    [ -n "$own_url" ] || [ $running = no ] || [ "$force" = yes ] ||
        refuse "The members in raftkv.toml lack $name, so the quorum can't be checked. To go on, add --force."
    survey
    if [ $needed = yes ] && [ "$force" = no ]; then
        refuse "Restarting $name would cost the quorum, which takes $((count / 2 + 1)) of $count voters." \
            "${absent:+Not ready:$absent. Bring them back or replace them first. }To accept a pause, add --force."
    fi
    replace_files
    systemctl --quiet enable raftkv
    if [ $serving = no ]; then
        systemctl --no-block restart raftkv
        say "is starting, and will be ready once enough members run"
        return
    fi
    say "is starting"
    status=0
    timeout --foreground $start_seconds systemctl restart raftkv || status=$?
    if [ $status -eq 0 ] && becomes_ready 60; then
        remove_old_releases
        say "is ready"
        return
    fi
    systemctl status --no-pager --full --lines 5 raftkv >&2 || true
    if [ $status -eq 124 ] || probe livez "$own_url"; then
        fail "$name runs with the new files, but is not ready yet. Wait for it before you go on: raftkv status"
    elif [ $running = yes ]; then
        put_back
        systemctl reset-failed raftkv || true # systemd refuses to start a unit that has failed too often
        timeout --foreground $start_seconds systemctl restart raftkv ||
            fail "$name failed with the new files, and doesn't start with the former ones either."
        fail "$name failed with the new files, so it runs with the former ones again."
    fi
    fail "$name has stopped. If its disk is lost, run raftkv init --replace $name, and then install.sh again."
}

becomes_ready() {
    deadline=$(($(date +%s) + $1))
    until probe readyz "$own_url"; do
        systemctl --quiet is-active raftkv && [ "$(date +%s)" -lt $deadline ] || return 1
        sleep 1
    done
}

# The files are synced under other names first, and signals wait for the renames. A key without its
# certificate would stop the node at its next start.
replace_files() {
    rm -rf $former
    install -d -m 700 $former
    cp -a $etc $former/etc
    [ ! -e $unit ] || cp -a $unit $former/unit
    [ ! -e "$command" ] || cp -a "$command" $former/command
    trap '' HUP INT TERM
    each_file write_file
    install -m 644 "$here/raftkv.service" $unit.new
    sync -f $etc
    each_file rename_file
    mv -f $unit.new $unit
    [ "$raftkv" -ef "$command" ] || { ln -sfn "$raftkv" "$command.new" && mv -f "$command.new" "$command"; }
    grep -qF "$etc/bootstrap-token\"" $etc/raftkv.toml || [ -e "$here/bootstrap-token" ] ||
        rm -f $etc/bootstrap-token
    sync -f $etc
    trap 'exit 1' HUP INT TERM
    systemctl daemon-reload
}

write_file() { install -m 640 -o root -g raftkv "$here/$1" "$etc/$1.new"; }
rename_file() { mv -f "$etc/$1.new" "$etc/$1"; }

put_back() {
    trap '' HUP INT TERM
    each_file remove_if_added
    cp -a --remove-destination $former/etc/. $etc/
    [ ! -e $former/unit ] || cp -a $former/unit $unit
    [ ! -e $former/command ] || cp -a --remove-destination $former/command "$command"
    trap 'exit 1' HUP INT TERM
    systemctl daemon-reload
}

remove_if_added() { [ -e "$former/etc/$1" ] || rm -f "$etc/$1"; }

remove_old_releases() {
    [ -n "${release:-}" ] || return 0
    for path in "$releases"/release-*; do [ "$path" = "$release" ] || rm -rf "$path"; done
}

main "$@"
