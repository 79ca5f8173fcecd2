# The C compiler of QEMU's build, as a Bash script. Ninja's calls end in nine arguments:
# -MD -MQ OBJECT -MF DEPENDENCIES -o OBJECT -c SOURCE
[[ $* == *" -MD -MQ "* ]] || exec cc "$@"

# Only the code that runs while a test machine works is optimised.
file=${!#}
case ${file#../source/} in
*-cmds.c | *acpi-build.c | */monitor.c | softmmu/vl.c | hw/core/loader.c) level=0 ;;
accel/* | fpu/* | softmmu/* | target/* | tcg/* | cpu*.c | qom/object.c | util/*) level=2 ;;
block/io.c | block/block-backend.c | block/file-posix.c | block/raw-format.c) level=2 ;;
hw/acpi/* | hw/audio/* | hw/block/fdc* | hw/i2c/* | hw/sd/* | hw/smbios/*) level=0 ;;
hw/* | net/*) level=2 ;;
*) level=0 ;;
esac

# Every file starts with this large header. The first file of each kind precompiles it, and GCC
# selects the variant that matches a file's options.
header=../source/include/qemu/osdep.h
variant=osdep-$level
[[ $* == *NEED_CPU_H* ]] && variant+=-target
if mkdir $variant 2>/dev/null; then
    cc "${@:1:$#-9}" -w -O$level -x c-header $header -o $variant/pch &&
        mkdir -p $header.gch && mv $variant/pch $header.gch/$variant || exit
fi
exec cc "$@" -w -O$level
