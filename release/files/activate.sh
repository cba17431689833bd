# A running process loads modules and starts helpers for as long as it lives. So none runs from `package`, whose files
# an upgrade replaces: each build gets a directory of hard links, and the link `python` leads to the installed one.
home=/usr/lib/shoalfs

activate() {
    build=$(cat "$home/package/BUILD")
    if [ ! -d "$home/$build" ]; then
        rm -rf "$home/partial"
        cp -al "$home/package" "$home/partial"
        mv "$home/partial" "$home/$build"
    fi
    ln -sfn "$build/python" "$home/python.new"
    mv -f "$home/python.new" "$home/python"
    remove_unused
}

deactivate() {
    rm -f "$home/python"
    remove_unused
    rmdir "$home" 2>/dev/null || true
}

remove_unused() {
    used=$(readlink -f "$home/python" /proc/[0-9]*/exe 2>/dev/null || true)
    for directory in "$home"/[0-9]*; do
        case $used in
        *"$directory/python"*) [ -e "$home/python" ] || echo "shoalfs: $directory stays: processes still run from it" ;;
        *) rm -rf "$directory" ;;
        esac
    done
}
