foreach(folder support unit sim integration fault compat fuzz bench)
    add_subdirectory(${folder})
endforeach()
