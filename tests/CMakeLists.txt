foreach(folder support unit sim integration fault fuzz bench)
    add_subdirectory(${folder})
endforeach()
