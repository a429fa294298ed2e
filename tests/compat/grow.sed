# Appends a field to each struct that begins with a size.
/^    size_t size;/,/^};/s/^};/    uint64_t appended;\n};/
